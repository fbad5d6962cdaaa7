"""The tracking marks of one partition: named numbers that only rise, set by appends.

The table is a function of the log alone. It is kept in memory, and what has changed goes to the store with the
checkpoint. A leader judges marks before it logs them, so a record that does not raise its marks is damage.
"""

from collections.abc import Iterable, Mapping

from rewind_cluster.errors import DamagedError
from rewind_node.storage.store import MarkRow


class MarkTable:
    """The applied marks of one partition."""

    def __init__(self, rows: Iterable[MarkRow]) -> None:
        self._values: dict[int, dict[str, int]] = {}  # by context and name
        self._changed: set[tuple[int, str]] = set()  # since the last checkpoint
        for row in rows:
            self._values.setdefault(row.context, {})[row.name] = row.value

    def of(self, context: int) -> Mapping[str, int]:
        """Return the marks of a context, to look at."""
        return self._values.get(context, {})

    def apply(self, context: int, marks: Mapping[str, int]) -> None:
        """Take in the marks of one record, or raise `DamagedError`."""
        values = self._values.setdefault(context, {})
        for name, value in marks.items():
            if value <= values.get(name, 0):
                raise DamagedError(f"the log sets mark {name!r} to {value}, and it stands at {values[name]} here")
            values[name] = value
            self._changed.add((context, name))

    def take_rows(self) -> list[MarkRow]:
        """Return the rows to put into the store, since the last call."""
        changed, self._changed = self._changed, set()
        return [MarkRow(context, name, self._values[context][name]) for context, name in sorted(changed)]
