"""The stored progress of a log compaction, from which it goes on after a restart.

A row says that a pass has read a replica's log up to an entry, and has carried out all deletions in that part. A repair
can make that untrue, because it fetches entries from a leader that may have compacted less. So a repair deletes the
row. Versions before 0.11.0 repair without doing so, and all rows are therefore void once such a version has run.
"""

import msgspec

from rewind_node.storage.base.layout import NODE
from rewind_node.storage.log.node_records import delete_records, may_hide_rows, put_record, read_record
from rewind_node.storage.log.store import NodeStore

KEY_PREFIX = "compaction:"


class PassId(msgspec.Struct, frozen=True, array_like=True):
    """The log that a pass compacts, and the replica's `compacted` index, at which the pass has begun."""

    cluster_id: str
    partition: int
    replica: int
    compacted: int


def read_progress(store: NodeStore, pass_id: PassId) -> int:
    """Return the index of the first entry that a pass has yet to read, or 0 if it must start over."""
    row = read_record(store, _key(pass_id.partition), tuple[PassId, int])
    return row[1] if row is not None and row[0] == pass_id and store.engine.has_version_mark else 0


def put_progress(store: NodeStore, pass_id: PassId, next_index: int) -> None:
    """Store the progress of a pass; the caller commits."""
    put_record(store, _key(pass_id.partition), (pass_id, next_index))


def delete_progress(store: NodeStore, partition: int) -> None:
    """Make the next pass of a partition start over; the caller commits. Raises `DamagedError`."""
    store.engine.delete(NODE, [_key(partition).encode()])


def delete_progress_after_rollback(store: NodeStore) -> None:
    """Delete all rows if an older version has run since they were written. A node calls this at its start."""
    if not store.engine.has_version_mark and not may_hide_rows(store):
        delete_records(store, KEY_PREFIX)
        store.engine.has_version_mark = True
        store.engine.commit_without_journal()  # The journal does not hold the mark.


def _key(partition: int) -> str:
    return f"{KEY_PREFIX}{partition}"
