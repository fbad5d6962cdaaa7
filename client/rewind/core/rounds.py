"""When small batches leave that go to many partitions: together, once those before them have been answered.

A batch costs an entry on every replica, whatever it holds. A program with a few hundred appends under way begins one
for each that is answered, and these are for any partition. Sent at once, the answer to one batch would become many
smaller ones. So they leave in rounds, and share their commits as well.

The rule: a round is put off for no longer than `PATIENCE_US_MAX`, so a partition that is slow or gone stops no other.
"""

from operator import attrgetter

from rewind.core.writer import BEHIND_US, GATHER_US, Writer

APPENDS_MIN = 64  # under way: with fewer there is little to gather, and each wait is felt
WRITERS_MIN = 3  # with fewer, batches stay large by themselves
PATIENCE_US = 80  # for each append of a round: twice what it takes where all share two cores
PATIENCE_US_MAX = 50_000
TIMEOUT_US_MIN = 10 * PATIENCE_US_MAX  # an append with less time waits for no round

_TIMEOUT_US = attrgetter("timeout_us")


class Rounds:
    """The rounds of one core. `due_us`: when small batches leave, 0 while each writer decides for itself."""

    def __init__(self) -> None:
        self.awaited: set[Writer] = set()  # have sent in the last round, and had no answer since
        self.due_us = 0
        self._appends = 0  # that they have sent
        self._latest_us = 0  # of the next round, once something waits for it

    def look(self, now_us: int, appends: int, writers: int, *, some_ended: bool) -> bool:
        """Set `due_us`, and return whether it has come, or come closer, for those who wait.

        `some_ended`: their callers are yet to be told, and may begin others in their place.
        """
        have_waited = self._latest_us != 0
        if appends < APPENDS_MIN or writers < WRITERS_MIN:
            self.due_us = self._latest_us = 0
            return have_waited
        patience_us = max(BEHIND_US, min(self._appends * PATIENCE_US, PATIENCE_US_MAX))
        due_us = now_us + (patience_us if self.awaited else GATHER_US if some_ended else 0)
        self.due_us = min(due_us, self._latest_us) if have_waited else due_us
        if self.due_us > now_us:
            return have_waited and self.due_us < self._latest_us
        self.awaited.clear()
        self._latest_us = 0
        return have_waited

    def takes(self, writer: Writer) -> bool:
        """Return whether what waits at a writer is to leave with a round."""
        return self.due_us != 0 and writer.has_little and min(map(_TIMEOUT_US, writer.waiting)) >= TIMEOUT_US_MIN

    def sent(self, writer: Writer, appends: int) -> None:
        """Take in that a writer has sent so many appends in this round."""
        self._appends = appends + (self._appends if self.awaited else 0)
        self.awaited.add(writer)

    def join(self, now_us: int) -> int:
        """Return when a small batch leaves that is ready now."""
        if self.due_us > now_us:
            self._latest_us = self.due_us
        return self.due_us
