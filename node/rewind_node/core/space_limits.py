"""The limits on the entries that a follower stores while its disk is short of space.

A leader refuses appends only once no majority has room, so a single follower must stop by itself. It stops in three
steps, and each leaves room for the entries that can free space:

1. It refuses appended events, and still stores deletions and all other records.
2. With the reserve exhausted, it refuses all records of the data partitions.
3. It stores the entries of partition 0 while the headroom lasts. They tell it of new nodes, and of replicas to delete.

A log has no holes, so a deletion that follows refused events does not reach that replica.
"""

from collections.abc import Iterable
from itertools import takewhile

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL
from rewind_cluster.raft.messages import Append, Envelope
from rewind_cluster.records import RecordKind, count_events, iterate_body
from rewind_node.partition.replica import Replica
from rewind_node.state import State
from rewind_node.storage.engine.journal import JOURNAL_BYTES
from rewind_node.storage.log.log_pieces import PIECE_BYTES


def update_limits(state: State, *, is_exhausted: bool) -> None:
    """Pass the limits that follow from the store's free space on to all replicas."""
    space, was_limited = state.store.space, state.refuses_events
    state.storage_exhausted = is_exhausted
    state.headroom_exhausted = is_exhausted and not _fits_headroom(state, 0)
    state.refuses_events = is_exhausted or not space.allows_events(state.refused_bytes)
    if not state.refuses_events:
        state.refused_bytes = 0
    if was_limited or state.refuses_events:
        for replica in state.replicas.values():
            limit_replica(state, replica)


def limit_replica(state: State, replica: Replica) -> None:
    """Set which entries a replica refuses."""
    if replica.partition == CONTROL:
        replica.raft.storage_full = state.headroom_exhausted
    else:
        replica.raft.storage_full = state.storage_exhausted
        replica.raft.may_store = has_no_appends if state.refuses_events else None


def take_room(state: State, envelope: Envelope) -> bool:
    """Count a message's entries as stored, or return False if they do not fit. Their leader sends them again.

    One batch can hold a whole window of each partition, which may be more than is left of the reserve.
    """
    store, message = state.store, envelope.message
    if type(message) is not Append:
        return True
    size = _stored_bytes(message.entries)
    if state.storage_exhausted:
        is_refused_by_raft = envelope.partition != CONTROL or state.headroom_exhausted
        return is_refused_by_raft or _fits_headroom(state, size)
    if not (state.refuses_events or store.space.allows_events(size) or all(map(has_no_appends, message.entries))):
        state.refused_bytes = size
        update_limits(state, is_exhausted=False)
    if state.refuses_events:
        size = _stored_bytes(takewhile(has_no_appends, message.entries))
    if has_room := size <= store.space.free_bytes:
        store.space = store.space.without(size)
    return has_room


def has_no_appends(entry: Entry) -> bool:
    """Return whether an entry has no events other than the tombstones of deletions."""
    if not entry.event_count:
        return True
    try:
        return count_events(entry) <= sum(record.kind == RecordKind.DELETION for record in iterate_body(entry.body))
    except DamagedError:  # The replica reports that when it has room, and applies the entry.
        return False


def _fits_headroom(state: State, size: int) -> bool:
    return state.store.engine.has_room(JOURNAL_BYTES + size)  # The engine does not count what only its journal has.


def _stored_bytes(entries: Iterable[Entry]) -> int:
    """Return the room that entries may take. An entry's last page can be half empty, or even more."""
    return sum([len(entry.data) + min(len(entry.data), PIECE_BYTES) for entry in entries])
