"""Snapshots of a simulated host's disk, and the steps by which a cluster gets two histories."""

from node_cores.cluster import Cluster, Host, events_named
from rewind_cluster.entry import Entry
from rewind_cluster.protocol.client_messages import Code
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import Store

WITNESSED_MS = 2200  # By then the other nodes have stored a write count, and each replica its commit index.


def copied(engine: MemoryEngine) -> MemoryEngine:
    """Return an engine with the rows that another has."""
    copy = MemoryEngine()
    for table in engine.tables():
        copy.create_table(table)
        copy.put(table, list(engine.scan(table, b"", b"\xff" * 600)))
    copy.commit()
    return copy


def put_back(host: Host, snapshot: MemoryEngine) -> None:
    """Switch a host off, and give it a snapshot for its disk."""
    host.crash()
    host.engine = copied(snapshot)


def write(cluster: Cluster, name: str, stream: str = "order-1") -> None:
    """Append an event through a client of its own."""
    assert cluster.client(f"{name}-{cluster.now_us}").append(stream, events_named(name))[0] == Code.OK


def digests(host: Host, partition: int) -> list[bytes]:
    """Return the digests of a stored log."""
    store = Store(host.engine)
    return [Entry.decode(data).digest for data in store.scan_entries(partition, 1, store.last_index(partition))]


def begin_second_history(cluster: Cluster, *, stream: str = "order-1") -> None:
    """Let n1 and n2 take an event, and then n3 and the reverted n2 another. n1 is left down."""
    holder, reverted, absent = cluster.hosts
    absent.crash()
    cluster.turns(WITNESSED_MS)
    write(cluster, "common")
    snapshot = copied(reverted.engine)
    write(cluster, "first")
    cluster.turns(WITNESSED_MS)
    if stream != "order-1":
        write(cluster, "last", stream)
    holder.crash()
    put_back(reverted, snapshot)
    reverted.start(), absent.start()
    write(cluster, "second")
    write(cluster, "more", stream)
