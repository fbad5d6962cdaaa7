"""After a disk has gone back in time, two entries can have the same index and term. A follower changes nothing then."""

import pytest

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_cluster.errors import ConflictError
from rewind_cluster.raft.acceptance import accept
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import Membership, MembershipHistory
from rewind_cluster.raft.messages import Append
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore


def history(*steps):
    """Return a log with an entry for each pair of a term and a body."""
    entries = []
    for index, (term, body) in enumerate(steps, 1):
        previous = entries[-1].digest if entries else NO_DIGEST
        entries.append(Entry.build(EntryKind.NOOP, term, index, index, previous, body))
    return entries


def refused(ours, theirs, first, protected=0):
    """Send a leader's entries from `first` on to a follower; return the index of the conflict, and what the log has."""
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    store.append_entries(1, ours)
    log = RaftLog(store.log_store(1))
    log.protect(protected)
    append = Append(theirs[-1].term, first - 1, theirs[first - 2].term, 0, tuple(theirs[first - 1 :]))
    with pytest.raises(ConflictError) as raised:
        accept(log, MembershipHistory(Membership({}), 0, None, 0), append, full=False)
    return raised.value.index, log.slice(1, log.last_index, 1 << 20)


def test_an_entry_of_a_known_index_and_term_with_another_digest_is_a_conflict():
    ours = history((1, b""), (1, b""), (1, b"first"), (1, b""), (1, b""))
    theirs = history((1, b""), (1, b""), (1, b"second"), (1, b""))

    assert refused(ours, theirs, 2) == (3, ours)


def test_nothing_is_truncated_for_an_entry_that_continues_another_history():
    ours = history((1, b""), (1, b"first"), (1, b""))
    theirs = history((1, b""), (1, b"second"), (2, b""))

    assert refused(ours, theirs, 3) == (2, ours)


def test_a_protected_entry_is_not_truncated():
    ours, theirs = history((1, b""), (1, b"first")), history((1, b""), (2, b"second"))

    assert refused(ours, theirs, 2, protected=2) == (2, ours)
