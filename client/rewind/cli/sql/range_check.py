"""The check of `rewind sql --until`: it fails where an export of the same range does."""

from collections import deque
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from rewind.arrow import EventTable, removes_events
from rewind.blocking.store import Store
from rewind.cli.transfer.later_deletions import RangeLostError, write_until
from rewind.cli.transfer.line_writer import LineWriter, Selection
from rewind.errors import RewindError


class RangeCheck:
    """The check of one query. `selection` has the arguments of its `EventTable`."""

    def __init__(self, store: Store, selection: Mapping[str, Any], *, allows_loss: bool) -> None:
        self._store = store
        self._selection = selection
        self._is_needed = selection["until"] is not None and not allows_loss
        self._checked: dict[str | None, int] = {}  # the last removal of each selected stream, or else of all

    def __call__(self, table: EventTable) -> None:
        """Raise `RewindError` if events of the range are gone. It reads the range only after a further removal."""
        removals = filter(removes_events, table.later_tombstones()) if self._is_needed else ()
        last = {each.stream if self._selection["streams"] else None: each.timestamp for each in removals}
        for stream, _ in last.items() - self._checked.items():
            self._read(Selection(stream, self._selection["prefix"]))
        self._checked = last

    def _read(self, selection: Selection) -> None:
        after, until = self._selection["after"], self._selection["until"]
        with closing(LineWriter(self._store, selection, {}, prints=False)) as writer:
            try:
                deque(write_until(writer, after, until, allows_loss=False), maxlen=0)
            except RangeLostError as error:
                advice = "leave --until out, or accept the loss with --allow-incomplete"
                raise RewindError(f"the query's result would be incomplete: {error}; {advice}") from None
