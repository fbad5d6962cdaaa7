"""The stored commit indexes of a node's replicas, and the marks of those that have diverged.

Raft itself need not store a commit index. But after another node was reverted to a disk snapshot, a leader may lack
committed entries, and only a replica that knows them as committed can refuse to truncate them. The applied index does
not suffice: it is up to ten seconds old after a crash, and a repair resets it.

A row names its replica and its cluster, so it is void after a recovery, and for a later replica with another log.
"""

from collections.abc import Iterable

import msgspec

from rewind_node.storage.log.node_records import put_record, read_record
from rewind_node.storage.log.store import NodeStore

COMMITS_KEY = "commit-indexes"


class StoredCommit(msgspec.Struct, frozen=True, array_like=True):
    """A replica's log is committed up to `index`. `diverged`: the entry at which its leader's log differs, or 0."""

    partition: int
    replica: int
    index: int = 0
    diverged: int = 0


class CommitIndexes:
    """The rows of one cluster."""

    def __init__(self, store: NodeStore, cluster_id: str = "") -> None:
        self._store = store
        self._cluster_id = cluster_id
        stored_id, rows = read_record(store, COMMITS_KEY, tuple[str, list[StoredCommit]]) or ("", [])
        self._rows = {row.partition: row for row in rows if stored_id == cluster_id}

    def of(self, partition: int, replica: int) -> StoredCommit:
        """Return a replica's row."""
        row = self._rows.get(partition)
        return row if row is not None and row.replica == replica else StoredCommit(partition, replica)

    def hand_over(self, partition: int, replica: int) -> None:
        """Give a partition's index to the replica that reuses its log; the caller commits."""
        if row := self._rows.get(partition):
            self.advance([StoredCommit(partition, replica, row.index)])

    def advance(self, rows: Iterable[StoredCommit]) -> None:
        """Store the rows that have a higher index or a mark; the caller commits."""
        newer = [row for row in rows if row.diverged or row.index > self.of(row.partition, row.replica).index]
        if newer:
            self._rows |= {row.partition: row for row in newer}
            put_record(self._store, COMMITS_KEY, (self._cluster_id, list(self._rows.values())))
