"""The holes in one partition of an export: positions whose events were deleted before they could be read.

A hole does not say which stream it belonged to, and compaction also removes its exact time. But each tombstone says how
many events it has removed. If there are more holes than the exported tombstones account for, a deletion after the
export's end has made them. For example, a range has positions 1 to 8, and `T2` is a tombstone that has removed two:

    position      1   2   3   4   5    6   7   8
    read          .   a   .   b   T2   .   c   .
    balance           0       1   -1       0        Position 1 is the *leading* hole, and 8 the *trailing* one.
    unexplained       0       1   0        1

`T2` accounts for 1 and 3. No exported tombstone follows 6 and 8, so two events were certainly taken.
"""

from dataclasses import dataclass
from typing import NamedTuple

from rewind.cli.transfer.partition_reads import Span
from rewind.events import Event


class Suspicion(NamedTuple):
    """The first position that a later deletion may have taken from a range, and whether it has certainly taken one."""

    position: int
    is_certain: bool = False


@dataclass(slots=True)
class Holes:
    """The holes between the events that were read in one partition."""

    first: int = 0  # the positions of the first and the last event
    last: int = 0
    first_hole: int = 0
    balance: int = 0  # the holes, less all events that the tombstones have removed
    unexplained: int = 0  # the same, but a tombstone accounts only for the holes before it
    has_removals: bool = False
    has_erased_removals: bool = False  # They are taken to have removed as much as they can have.

    def add(self, event: Event, removed: int) -> None:
        """Record the next event. `removed` is the number of events that it accounts for, as a tombstone."""
        if self.first and (count := event.position - self.last - 1):
            self.first_hole = self.first_hole or self.last + 1
            self.balance += count
            self.unexplained += count
        self.first, self.last = self.first or event.position, event.position
        if removed:
            self.balance, self.unexplained = self.balance - removed, max(0, self.unexplained - removed)
            self.has_removals, self.has_erased_removals = True, self.has_erased_removals or event.erased

    def judge(self, span: Span) -> Suspicion | None:
        """Return what a later deletion may have taken from a range that was read to its end, or None if nothing."""
        start, end = span.start.position, max(span.end.position, self.last)
        leading = max(0, (self.first or end + 1) - start - 1)
        trailing = end - self.last if self.first else 0
        first_hole = start + 1 if leading else self.first_hole or (self.last + 1 if trailing else 0)
        # Leading holes count only after an exact start. Otherwise they may be older than the range.
        if trailing or self.unexplained or self.balance + (leading if span.start.is_exact else 0) > 0:
            return Suspicion(first_hole, is_certain=True)
        # How much a tombstone has removed is known, but not how much of that was older than the range.
        may_account_for_too_much = self.has_removals and (start > 0 or self.has_erased_removals)
        if first_hole and (may_account_for_too_much or (leading and not span.start.is_exact)):
            return Suspicion(first_hole)
        return None if span.end.is_exact else Suspicion(end + 1)
