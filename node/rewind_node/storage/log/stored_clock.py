"""The stored clock: an upper bound of a node's hybrid logical clock, from which the node resumes after a restart.

The bound is renewed in commits that happen anyway. Only a *resolved timestamp* forces a commit. That is a leader's
promise to stamp no further event at or below a timestamp, and it must survive a crash even if the node has nothing else
to write.
"""

from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.log.node_records import may_hide_rows
from rewind_node.storage.log.store import NodeStore

CLOCK_KEY = "clock"
# The bound is set 200 ms ahead of the clock, so most commits need not write it. Any restart takes longer than that.
MARGIN = 200_000 << COUNTER_BITS


class StoredClock:
    """The bound on disk (`durable`), and the highest timestamp that it must reach (`required`)."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        loaded = _load(store)
        self.was_corrupt = loaded is None
        self.durable = self._written = loaded or 0
        self.required = 0  # the highest resolved timestamp that the node proposes or confirms

    def require(self, timestamp: int) -> None:
        """Make this iteration of the node's loop commit, unless the bound on disk reaches `timestamp` already."""
        self.required = max(self.required, timestamp)

    def renew(self, latest: int) -> None:
        """Add a new bound to the next commit once the clock (`latest`) is within half the margin of the old one."""
        if latest + MARGIN // 2 > self._written:
            self._written = latest + MARGIN
            self.write()

    def write(self) -> None:
        """Add the current bound to the next commit. Repeating this changes nothing."""
        self._store.put_node_value(CLOCK_KEY, layout.U64.pack(self._written))

    def committed(self) -> None:
        """Record that the bound written last is on disk."""
        self.durable = self._written


def _load(store: NodeStore) -> int | None:
    """Return the stored bound, 0 for a node that has never stored one, or None if it is corrupt."""
    try:
        stored = store.node_value(CLOCK_KEY)
    except DamagedError:
        return None
    if stored is not None:
        return int(layout.U64.unpack(stored)[0])
    return None if may_hide_rows(store) else 0
