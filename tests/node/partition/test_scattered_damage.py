"""A partition whose every entry is intact on some replica repairs itself, although no replica can lead."""

import pytest
from node_cores.reverts import digests, write
from node_storage.corruption import chain, flip

from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.raft.membership import Membership
from rewind_node.partition.repair import Repair
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, ReplicaState

PLACES = {
    "single entries": [(3, 12), (6, 15), (9, 18)],
    "neighbours": [(3, 4, 5, 15), (6, 7, 16), (8, 9, 10, 17)],
    "each entry on two": [(3, 6), (3, 9), (6, 9)],
}


@pytest.mark.parametrize("places", PLACES.values(), ids=PLACES)
def test_replicas_that_are_all_corrupt_repair_each_other(cluster, places):
    names = [f"e{number}" for number in range(10)]
    for name in names:
        write(cluster, name)
    cluster.turns(250)  # Each replica has all entries, but none has stored that they are committed.
    partition = cluster.partition_of("order-1")
    intact = digests(cluster.hosts[0], partition)
    for host, indexes in zip(cluster.hosts, places, strict=True):
        host.crash()
        for index in indexes:
            flip(host, f"log:{partition}", index.to_bytes(8))

    for host in cluster.hosts:
        host.start()
        if replica := host.state.replicas.get(partition):
            replica.quarantine("a read has found it")
    cluster.until(lambda: all(partition in host.state.repairs for host in cluster.hosts))
    cluster.until(lambda: not any(host.state.repairs for host in cluster.hosts))

    assert cluster.client().read("order-1") == names
    assert [digests(host, partition)[: len(intact)] for host in cluster.hosts] == [intact] * 3


def test_an_entry_of_another_history_is_not_taken_from_a_replica_that_does_not_lead():
    entries, store = chain(*[EntryKind.NOOP] * 4), NodeStore(MemoryEngine())
    store.create_partition(0)
    store.append_entries(0, entries)
    store.put_replica_state(0, ReplicaState(1, 1, membership=Membership({}).pack()))
    store.engine.put("log:0", [((2).to_bytes(8), b"no entry")])
    repair = Repair(store, 0, "an entry is lost")
    repair.work()
    other = Entry.build(EntryKind.NOOP, 1, 2, 7, entries[0].digest)

    repair.received(2, [other.data], verified=False)
    repair.received(2, [other.data, entries[2].data], verified=False)
    wanted, stored = repair.wanted, store.entry(0, 2)
    repair.received(2, [entries[1].data], verified=False)

    assert (wanted, stored) == (2, b"no entry")
    assert store.entry(0, 2) == entries[1].data
