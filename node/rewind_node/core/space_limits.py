"""The limits on the entries that a follower stores while its disk is short of space.

A leader refuses appends only once no majority has room, so a single follower must stop by itself. It stops in three
steps, so that room is left for the entries that can free space. Each step is a flag of `State`, and implies the steps
before it. Only `update_limits` sets the flags.

1. `refuses_events`: the follower refuses appended events, and still stores deletions and all other records. If a
   message that did not fit began this step, `refused_bytes` is its size, and the step lasts until that size would fit.
2. `storage_exhausted`: the reserve is exhausted, so the follower refuses all records of the data partitions. It still
   stores those of partition 0, which tell it of new nodes, and of replicas to delete.
3. `headroom_exhausted`: the engine's headroom is used up as well, so the follower refuses the records of partition 0.

Raft does the refusing, as `limit_replica` has told it to. Free space is measured only now and then, so between two
readings `try_take_room` subtracts each message from the last reading. A message that does not fit is dropped.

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
    """Set the flags of the three steps from the store's free space, and pass the limits on to all replicas."""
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


def try_take_room(state: State, envelope: Envelope) -> bool:
    """Take room for a message's entries, or return False if the caller must drop it. Its leader then sends it again.

    Call it once for each message, because it changes the state: it subtracts from `store.space` the entries that Raft
    will store, and it begins step 1 if the message's events do not fit. Entries that Raft will refuse need no room, so
    their message passes, and Raft's reply tells the leader that this follower is full.

    One batch can hold a whole window of each partition, which may be more than is left of the reserve.
    """
    store, message = state.store, envelope.message
    if type(message) is not Append:
        return True
    size = _stored_bytes(message.entries)
    if state.storage_exhausted:  # Only partition 0 may still store records, and they go into the headroom.
        is_refused_by_raft = envelope.partition != CONTROL or state.headroom_exhausted
        return is_refused_by_raft or _fits_headroom(state, size)
    if not (state.refuses_events or store.space.allows_events(size) or all(map(has_no_appends, message.entries))):
        state.refused_bytes = size
        update_limits(state, is_exhausted=False)  # This begins step 1.
    if state.refuses_events:  # Raft stores only the entries before the first one with appended events.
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
