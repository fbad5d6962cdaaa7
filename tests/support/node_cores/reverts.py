"""Snapshots of a simulated host's disk, and the steps by which a cluster gets two histories."""

from itertools import groupby
from unittest.mock import patch

from node_cores.cluster import DEFAULT, Cluster, Host, events_named
from node_cores.operator import becomes_well
from rewind_cluster.batches import AppendRun, pack_runs
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.protocol.client_messages import ANY_VERSION, AppendBatch, Code
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.deletion import compaction
from rewind_node.partition.deletion.entry_compaction import as_gap
from rewind_node.state.write_counts import Outdated
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

WITNESSED_MS = 2200  # By then the other nodes have stored a write count, and each replica its commit index.
DISCARD_MS = 8000  # longer than the wait before a discard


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


def delete_and_compact(cluster: Cluster, *hosts: Host, stream: str = "order-1") -> None:
    """Delete a stream, and wait until some hosts have removed its events from their logs."""
    partition, client = cluster.partition_of(stream), cluster.client(f"deleter-{cluster.now_us}")
    tombstone = pack_events(Events(bytes(16), [Tombstone.DELETED.value], [b"{}"], None))
    run = AppendRun(1, b"", [stream], [ANY_VERSION], None, None, tombstone, deletion=DeletionRequest(Tombstone.DELETED))
    batch = AppendBatch(partition, DEFAULT, client.session(partition), 1, 1, client.deadline_us, 0)
    leader = cluster.await_leader(partition)
    before = leader.state.replicas[partition].applied
    client.send(leader, batch, *pack_runs([run]))
    assert client.answer(partition, 1)[0] == Code.OK
    cluster.until(lambda: all(host.state.replicas[partition].compacted > before for host in hosts))


def compact_as_before_0_11(cluster: Cluster, *hosts: Host) -> None:
    """Do `delete_and_compact` with gaps that also cover no-ops and the entries after them."""

    def merge_gaps(entries, is_dead, horizon):
        merged = []
        pairs = [(dead or entry.kind is EntryKind.NOOP, entry) for dead, entry in zip(is_dead, entries, strict=True)]
        for (dead, _), group in groupby(pairs, key=lambda pair: (pair[0], pair[1].term)):
            adjacent = [entry for _, entry in group]
            merged += [as_gap(adjacent, horizon)] if dead else adjacent
        return merged

    with patch.object(compaction, "merge_gaps", merge_gaps):
        delete_and_compact(cluster, *hosts)


def digests(host: Host, partition: int) -> list[bytes]:
    """Return the digests of a stored log."""
    store = NodeStore(host.engine)
    return [Entry.decode(data).digest for data in store.scan_entries(partition, 1, store.last_index(partition))]


def go_back(cluster: Cluster, *hosts: Host, restart: bool = False) -> None:
    """Put hosts back to before an event that all have witnessed. They are left down."""
    cluster.turns(WITNESSED_MS)
    snapshots = {host: copied(host.engine) for host in hosts}
    for host in hosts if restart else ():
        host.crash(), host.start()
    write(cluster, "later")
    cluster.turns(WITNESSED_MS)
    for host, snapshot in snapshots.items():
        put_back(host, snapshot)


def mark(host: Host) -> Outdated | None:
    """Return the mark of a host that is outdated."""
    return host.state.write_counts.outdated


def may_discard(host: Host) -> bool:
    """Return whether a host has decided to discard its data."""
    return host.core.handshake.may_discard


def rejoin(cluster: Cluster, host: Host) -> None:
    """Discard a host's data once it has decided so, as the server does, and wait until all is well."""
    cluster.until(lambda: may_discard(host))
    host.wipe()
    host.start()
    becomes_well(cluster)


def start_and_elect(cluster: Cluster, candidate: Host, voter: Host) -> None:
    """Start two hosts, of which only one campaigns, so that no split vote raises a term."""
    candidate.start(), voter.start()
    tick, passive = Raft.tick, [replica.raft for replica in voter.state.replicas.values()]
    with patch.object(Raft, "tick", lambda raft, now_us: raft in passive or tick(raft, now_us)):
        cluster.turns(4000)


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
