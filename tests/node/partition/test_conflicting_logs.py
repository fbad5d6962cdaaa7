"""Corruption in a deposed leader's uncommitted entries is repaired from the entries committed in their place."""

import pytest
from msgspec.structs import replace
from node_storage.corruption import chain, flip, on_disk
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.errors import ProtocolError
from rewind_cluster.raft.membership import Member, Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_node.core import damaged_replicas
from rewind_node.partition import repair
from rewind_node.partition.repair import Repair, RepairPhase
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, ReplicaState

MEMBERS = Membership({ReplicaId(1): Member("n1", voter=True)})


@pytest.mark.parametrize("fetched", [1, 3, 256])
@pytest.mark.parametrize("committed", [0, 3, 20], ids="{} since".format)
def test_a_corrupt_entry_after_uncommitted_ones_is_repaired(cluster, named, monkeypatch, fetched, committed):
    monkeypatch.setattr(repair, "FETCH_ENTRIES", fetched)
    monkeypatch.setattr(damaged_replicas, "FETCH_ENTRIES", fetched)
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0, sequence=1)
    victim = cluster.leader(partition)
    others = [host for host in cluster.hosts if host is not victim]
    for host in others:
        cluster.cut(victim, host)
    for number in range(8):
        request = AppendRequest(2 + number, False, (AppendPart(f"{{order-1}}{number}", 0, named("never")),))
        client.send_append(victim, partition, [request])
        cluster.turns(3)
    tail = victim.state.replicas[partition].raft.log.last_index
    new = cluster.until(lambda: (host := cluster.leader(partition)) in others and host)
    client.hello(new)
    for number in range(committed):
        client.append("order-1", named(f"e{number}"), 1 + number, sequence=2 + number, host=new)
    victim.crash()
    flip(victim, f"log:{partition}", tail.to_bytes(8))
    victim.start()

    cluster.heal()
    cluster.until(lambda: partition in victim.state.repairs)
    cluster.until(lambda: partition in victim.state.replicas)
    cluster.until(lambda: victim.state.replicas[partition].applied == new.state.replicas[partition].applied)

    assert list(victim.engine.scan(f"log:{partition}", b"", b"\xff" * 9)) == list(
        new.engine.scan(f"log:{partition}", b"", b"\xff" * 9)
    )


def under_repair(entries, **state):
    """Return a store whose log has lost the body of its last entry, and its repair, which waits for that one."""
    store = NodeStore(MemoryEngine())
    store.create_partition(0)
    store.append_entries(0, entries)
    store.put_replica_state(0, replace(ReplicaState(1, 1, 1, 0, MEMBERS.pack(), 0, b"", 0), **state))
    store.engine.put("log:0", [(len(entries).to_bytes(8), b"no entry")])
    store.commit()
    begun = Repair(store, 0, "an entry is lost")
    begun.work()
    assert begun.wanted == len(entries)
    return store, begun


def another(entry):
    """Return what was committed in the place of an entry."""
    fields = {"term": 2, "index": entry.index, "timestamp": 7, "previous_digest": entry.previous_digest}
    return Entry.build(EntryKind.NOOP, body=b"", **fields)


def follow(entry, *terms):
    """Return entries of these terms that follow one."""
    entries = []
    for term in terms:
        fields = {"term": term, "index": entry.index + 1, "timestamp": entry.timestamp + 100}
        entry = Entry.build(EntryKind.NOOP, previous_digest=entry.digest, body=b"", **fields)
        entries.append(entry)
    return entries


@pytest.mark.parametrize("place", [2, 3, 4])
def test_truncating_a_membership_restores_the_previous_one(place):
    later = MEMBERS.add_learner(ReplicaId(1001), "n4").pack()
    kinds = [EntryKind.NOOP] * 4
    kinds[place - 1] = EntryKind.MEMBERSHIP
    entries = chain(*kinds)
    store, begun = under_repair(entries, membership=later, membership_index=place, previous_membership=MEMBERS.pack())

    begun.received(2, [another(entries[1]).data])
    for _ in range(3):
        begun.work()
    store.commit()
    store.engine.crash()
    after = store.replica_state(0)

    assert begun.phase is RepairPhase.DONE
    assert store.last_index(0) == 1
    assert (after.membership, after.membership_index) == (MEMBERS.pack(), 0)


def test_nothing_is_truncated_while_the_leaders_committed_entries_match():
    entries = chain(*[EntryKind.NOOP] * 4)
    store, begun = under_repair(entries)

    begun.received(2, [entries[1].data])

    assert begun.wanted == 4
    assert store.farthest_index(0) == 4


def test_a_replica_that_applied_a_conflicting_entry_has_diverged():
    entries = chain(*[EntryKind.NOOP] * 4)
    store, begun = under_repair(entries, applied=2)

    begun.received(2, [another(entries[1]).data])

    assert (begun.is_stopped, begun.diverged) == (True, 2)
    assert store.farthest_index(0) == 4


def test_a_replica_with_a_conflicting_entry_that_has_lost_applied_ones_must_be_replaced():
    entries = chain(*[EntryKind.NOOP] * 4)
    store, begun = under_repair(entries, applied=6)

    begun.received(2, [another(entries[1]).data])

    assert begun.description == "entry 2 differs from the committed entry, so it must be replaced under a new ID"
    assert store.farthest_index(0) == 4


def test_entries_that_may_still_be_committed_are_not_truncated():
    entries = chain(EntryKind.NOOP)
    ours = follow(entries[0], 3, 3, 3)
    store, begun = under_repair([*entries, *ours])

    begun.received(2, [follow(entries[0], 3)[0].data])

    assert begun.wanted == 4
    assert store.farthest_index(0) == 4


def test_a_conflicting_tail_of_a_higher_term_is_truncated_once_a_later_term_commits():
    entries = chain(EntryKind.NOOP)
    store, begun = under_repair([*entries, *follow(entries[0], 3, 3, 3)])
    committed = follow(entries[0], 2, 2, 2, 4)

    begun.received(4, [entry.data for entry in committed[2:]])
    for _ in range(3):
        begun.work()

    assert begun.phase is RepairPhase.DONE
    assert store.last_index(0) == 2, "all but the first of them, of which nothing was told"


def test_acknowledged_entries_after_a_lost_write_are_not_truncated():
    entries = chain(*[EntryKind.NOOP] * 6)
    newer = follow(entries[2], *[2] * 6)
    store, begun = under_repair([*entries[:3], *newer])
    for entry in (*entries[3:6], newer[-1]):
        store.replace_entry(0, entry)
    begun = Repair(store, 0, "a write is lost")
    begun.work()
    wanted = begun.wanted

    begun.received(7, [entry.data for entry in newer[3:]])

    assert wanted == 7
    assert begun.unrepairable
    assert store.farthest_index(0) == 9


def test_an_entry_sent_under_the_wrong_index_is_rejected():
    entries = chain(*[EntryKind.NOOP] * 4)
    _, begun = under_repair(entries)

    with pytest.raises(ProtocolError, match="sent entry 3 as 4"):
        begun.received(4, [another(entries[2]).data])

    assert begun.wanted == 4


def test_an_entry_corrupted_after_verification_is_not_mistaken_for_a_conflict():
    entries = chain(*[EntryKind.NOOP] * 4)
    store, begun = under_repair(entries)
    store.engine.put("log:0", [((2).to_bytes(8), b"no entry")])

    begun.received(2, [entries[1].data])

    assert begun.wanted == 4
    assert store.farthest_index(0) == 4


def test_rows_hidden_by_a_corrupt_key_are_truncated_with_the_others(tmp_path):
    store, _ = under_repair(chain(*[EntryKind.NOOP] * 900))
    key, value = (850).to_bytes(8), store.entry(0, 850)
    store.engine.put("log:0", [((10).to_bytes(8), b"no entry")])
    on_disk(store.engine, tmp_path).close()
    data = (tmp_path / "data.mdb").read_bytes()
    assert key + value in data
    (tmp_path / "data.mdb").write_bytes(data.replace(key + value, bytes(8) + value))
    store = NodeStore(LmdbEngine.open(tmp_path, map_bytes=1 << 22))
    begun = Repair(store, 0, "an entry is damaged")
    while begun.wanted is None:
        begun.work()

    begun.received(5, [another(Entry.decode(store.entry(0, 5))).data])
    left = store.engine.count("log:0")
    for _ in range(3):
        begun.work()
    store.engine.close()

    assert left == 4
    assert begun.phase is RepairPhase.DONE
