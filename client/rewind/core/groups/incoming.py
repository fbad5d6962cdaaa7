"""The ranges that a claim has received from its feed, and whose events have not all entered its window yet."""

from collections import deque
from typing import TYPE_CHECKING

from rewind.core.feed import Batch

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rewind.events import Event


class IncomingRanges:
    """A queue of ranges, of which only the first is decoded.

    `current` is that range, and `upcoming` its next event. Both are None until `open_next` is called.
    """

    def __init__(self) -> None:
        self.current: Batch | None = None
        self.upcoming: Event | None = None
        self._following: Iterator[Event] = iter(())  # the events of `current` after `upcoming`
        self._waiting: deque[Batch] = deque()

    def put(self, batch: Batch) -> bool:
        """Queue a range. A range without events only extends the previous one; return False if none is queued."""
        if batch.rows.count:
            self._waiting.append(batch)
        elif self._waiting:
            self._waiting[-1].through = batch.through
        elif self.current is not None:
            self.current.through = batch.through
        else:
            return False
        return True

    def open_next(self) -> Batch | None:
        """Make the next range the current one, if there is any, and return it."""
        if self._waiting:
            self.current = self._waiting.popleft()
            self._following = iter(self.current.rows.events())
            self.upcoming = next(self._following)
        return self.current

    def advance(self) -> bool:
        """Move on from the upcoming event, and return whether it was the last of its range."""
        self.upcoming = next(self._following, None)
        if self.upcoming is None:
            self.current = None
            return True
        return False

    def clear(self) -> None:
        """Free all ranges."""
        self._waiting.clear()
        self.current, self.upcoming, self._following = None, None, iter(())
