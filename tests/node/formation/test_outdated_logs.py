"""An outdated node discards nothing before it has compared its logs with the leaders'."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from node_cores.cluster import Cluster
from node_cores.operator import becomes_well, keep_reasons, operate
from node_cores.reverts import (
    DISCARD_MS,
    WITNESSED_MS,
    compact_as_before_0_11,
    copied,
    delete_and_compact,
    digests,
    go_back,
    mark,
    may_discard,
    put_back,
    rejoin,
    start_and_elect,
    write,
)
from node_storage.corruption import flip
from planted.compaction_scripts import PARTITION, lab

from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Operate, OperateDone
from rewind_cluster.protocol.peer_messages import EntriesAre
from rewind_node.formation.outdated_logs import OutdatedLogs
from rewind_node.formation.revert_detection import RevertDetector
from rewind_node.health.status import status
from rewind_node.partition.deletion.entry_compaction import as_gap
from rewind_node.partition.log_comparison import LogComparison
from rewind_node.placement import replica_lifecycle
from rewind_node.placement.leader_transfer import LeaderBalancer
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore


def lose_first_history(cluster, *, first, second, deletes=False):
    """Let two histories begin in one term, with so many events each, and return the only disk with the first.

    It is that of n2, which is left running on its snapshot. n1 has had the first too, and has lost its disk.
    If the first history `deletes`, that happens between two halves of its events, and is compacted.
    """
    holder, reverted, absent = cluster.hosts
    write(cluster, "common")
    cluster.turns(WITNESSED_MS)
    for host in cluster.hosts:
        host.crash()
    snapshot = copied(reverted.engine)
    start_and_elect(cluster, reverted, holder)
    for number in range(first):
        write(cluster, f"first-{number}")
        if deletes and number == first // 2:
            delete_and_compact(cluster, reverted)
    cluster.turns(WITNESSED_MS)
    newer = copied(reverted.engine)
    holder.wipe(), put_back(reverted, snapshot)
    start_and_elect(cluster, reverted, absent)
    for number in range(second):
        write(cluster, f"second-{number}")
    return newer


def put_in(cluster, newer):
    """Start n1, put the newer disk into n2, and wait for longer than a discard takes."""
    holder, reverted, _ = cluster.hosts
    holder.start()
    becomes_well(cluster)
    put_back(reverted, newer)
    reverted.start()
    cluster.turns(DISCARD_MS + 2000)


def assert_is_kept(cluster):
    asked, reverted, _ = cluster.hosts
    assert (mark(reverted).has_taken_part, may_discard(reverted)) == (False, False)
    assert "it keeps its data, because a log has diverged" in str(status(asked.state)["attention"])
    assert keep_reasons(asked, "n2")


@pytest.fixture
def fixed_leaders(monkeypatch):
    monkeypatch.setattr(LeaderBalancer, "work", lambda _: None)


@pytest.mark.usefixtures("fixed_leaders")
@pytest.mark.parametrize("second", [12, 0], ids=["a longer second history", "a shorter one"])
def test_a_newer_disk_that_is_put_in_after_its_snapshot_has_run_is_kept(cluster, second):
    partition = cluster.partition_of("order-1")
    newer = lose_first_history(cluster, first=8, second=second)
    end = NodeStore(newer).last_index(partition)

    put_in(cluster, newer)

    assert_is_kept(cluster)
    assert len(digests(cluster.hosts[1], partition)) == end


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_node_that_keeps_its_data_goes_only_when_an_empty_node_takes_its_name(cluster):
    def ask(verb, **arguments):
        leader, client = cluster.await_leader(CONTROL), cluster.client(f"operator-{cluster.now_us}")
        client.hello(leader)
        return client.ask(leader, Operate, verb=verb, arguments={"node": "n2", **arguments}, dry_run=False)[0]

    put_in(cluster, lose_first_history(cluster, first=8, second=1))
    cluster.add_host("n4").start()
    cluster.turns(3000)
    refusals = [ask("node remove"), ask("node replace", successor="n4")]
    assert "and start it" not in str(status(cluster.hosts[0].state)["attention"])
    cluster.hosts[1].crash()
    cluster.turns(4000)
    refusals.append(ask("node remove"))
    for host in filter(lambda host: host.node, cluster.hosts):
        host.crash(), host.start()
        cluster.turns(3000)
    refusals.append(ask("node remove"))

    assert all("n2 cannot go: it has stopped replicas" in str(each) for each in refusals)
    assert "keep its disk, and start it" in str(status(cluster.hosts[0].state)["attention"])
    assert "n2 has stopped replicas" in str(keep_reasons(cluster.hosts[0], "n2"))

    cluster.add_host("n2").start()  # at another address
    becomes_well(cluster)

    assert isinstance(ask("node remove"), OperateDone)
    becomes_well(cluster)
    cluster.until(lambda: not cluster.hosts[0].state.write_counts.stopped)
    assert cluster.client().read("order-1") == ["common", "second-0"]


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_node_that_has_missed_the_report_of_stopped_replicas_learns_of_them_from_a_witness(cluster):
    witness, holder, absent = cluster.hosts
    newer = lose_first_history(cluster, first=8, second=1)
    witness.start()
    becomes_well(cluster)
    absent.crash()
    put_back(holder, newer)
    holder.start()
    cluster.until(lambda: witness.state.write_counts.stopped)
    holder.crash()
    absent.start()
    cluster.add_host("n4").start()
    cluster.turns(5000)
    cluster.await_leader(CONTROL).state.control.transfer(absent.state.control.raft.replica)
    cluster.until(lambda: cluster.leader(CONTROL) is absent)
    client = cluster.client("operator")
    client.hello(absent)

    refusals = [
        client.ask(absent, Operate, verb=verb, arguments={"node": "n2", **more}, dry_run=False)[0]
        for verb, more in (("node remove", {}), ("node replace", {"successor": "n4"}))
    ]

    assert all("n2 cannot go: it has stopped replicas" in str(each) for each in refusals)
    assert all("n2 has stopped replicas" in str(keep_reasons(host, "n2")) for host in cluster.hosts if host.node)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_if_it_continues_the_log_of_an_idle_leader(cluster, monkeypatch):
    absent, reverted, leader = cluster.hosts
    cluster.turns(WITNESSED_MS)
    for host in cluster.hosts:
        host.crash()
    snapshots = {host: copied(host.engine) for host in (reverted, leader)}
    with monkeypatch.context() as patch:
        patch.setattr(RevertDetector, "reported", lambda *_: None)  # Nobody will know that the leader went back.
        start_and_elect(cluster, leader, reverted)
        write(cluster, "first")
        cluster.turns(WITNESSED_MS)
    newer = copied(reverted.engine)
    for host, snapshot in snapshots.items():
        put_back(host, snapshot)
    start_and_elect(cluster, leader, reverted)

    put_in(cluster, newer)

    partition = cluster.partition_of("order-1")
    assert digests(reverted, partition)[:-2] == digests(absent, partition)
    assert_is_kept(cluster)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_although_its_last_entry_is_corrupt(cluster):
    partition = cluster.partition_of("order-1")
    newer = lose_first_history(cluster, first=3, second=6)
    flip(SimpleNamespace(engine=newer), f"log:{partition}", NodeStore(newer).last_index(partition).to_bytes(8))

    put_in(cluster, newer)

    assert_is_kept(cluster)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
@pytest.mark.parametrize("deletes", [False, True], ids=["its log is whole", "its log has a gap too"])
def test_a_newer_disk_is_kept_although_the_second_history_has_deleted_all_that_its_term_had(cluster, deletes):
    partition, leader = cluster.partition_of("order-1"), cluster.hosts[2]
    newer = lose_first_history(cluster, first=4, second=12, deletes=deletes)
    delete_and_compact(cluster, *cluster.hosts[1:])
    last = Entry.decode(NodeStore(newer).entry(partition, NodeStore(newer).last_index(partition)))
    gap = Entry.decode(NodeStore(leader.engine).entry(partition, last.index))
    assert (gap.is_gap, gap.term) == (True, last.term)
    assert gap.index > last.index

    put_in(cluster, newer)

    assert_is_kept(cluster)
    assert digests(cluster.hosts[1], partition)[-1] == last.digest


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_although_the_only_entry_that_can_show_the_difference_is_corrupt(cluster):
    partition = cluster.partition_of("order-1")
    newer = lose_first_history(cluster, first=4, second=12)
    delete_and_compact(cluster, *cluster.hosts[1:])
    gap = Entry.decode(NodeStore(cluster.hosts[2].engine).entry(partition, NodeStore(newer).last_index(partition)))
    flip(SimpleNamespace(engine=newer), f"log:{partition}", (gap.first_index - 1).to_bytes(8))

    put_in(cluster, newer)

    assert_is_kept(cluster)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_although_a_gap_of_its_own_is_corrupt(cluster):
    partition = cluster.partition_of("order-1")
    kept = next(f"s{n}" for n in range(99) if cluster.partition_of(f"s{n}") == partition)
    newer = lose_first_history(cluster, first=10, second=2, deletes=True)
    write(cluster, "kept", kept)
    for number in range(17):
        write(cluster, f"later-{number}")
    delete_and_compact(cluster, *cluster.hosts[1:])
    entries = map(Entry.decode, NodeStore(newer).scan_entries(partition, 1, NodeStore(newer).last_index(partition)))
    gap = max(entries, key=lambda entry: entry.index - entry.first_index)
    flip(SimpleNamespace(engine=newer), f"log:{partition}", gap.index.to_bytes(8))

    put_in(cluster, newer)

    assert_is_kept(cluster)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_although_its_corrupt_end_lies_in_a_gap_of_another_term(cluster):
    (holder, reverted, absent), partition = cluster.hosts, cluster.partition_of("order-1")
    kept = next(f"s{n}" for n in range(99) if cluster.partition_of(f"s{n}") == partition)
    absent.crash()
    write(cluster, "common", kept)
    cluster.turns(WITNESSED_MS)
    snapshot = copied(reverted.engine)
    for number in range(5):
        write(cluster, f"first-{number}", kept)
    cluster.turns(WITNESSED_MS)
    newer = copied(reverted.engine)
    holder.wipe(), put_back(reverted, snapshot)
    start_and_elect(cluster, reverted, absent)
    for number in range(12):
        write(cluster, f"second-{number}")
    compact_as_before_0_11(cluster, reverted, absent)
    flip(SimpleNamespace(engine=newer), f"log:{partition}", NodeStore(newer).last_index(partition).to_bytes(8))

    put_in(cluster, newer)

    assert_is_kept(cluster)


def test_the_comparison_of_a_billion_unreadable_entries_ends_after_few_fetches():
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    comparison, fetches = LogComparison(store, 1, 10**9), 0

    while index := comparison.index:
        theirs = Entry.build(EntryKind.RECORDS, 1, index, index, bytes(16))
        assert not comparison.differs(EntriesAre("cluster", 1, 1, index), theirs)
        fetches += 1
        assert fetches < 100


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_leaders")
def test_a_newer_disk_is_kept_although_its_end_lies_in_the_gap_of_an_older_leader(cluster, monkeypatch):
    partition = cluster.partition_of("order-1")
    newer = lose_first_history(cluster, first=4, second=6)
    end, received = NodeStore(newer).last_index(partition), OutdatedLogs.received
    gap = [Entry.decode(data) for data in NodeStore(cluster.hosts[2].engine).scan_entries(partition, end, end + 1)]

    def received_as_compacted(self, link, message, data):
        is_in_gap = (message.partition, message.first) == (partition, end)
        received(self, link, message, as_gap(gap, end + 2).data if is_in_gap else data)

    monkeypatch.setattr(OutdatedLogs, "received", received_as_compacted)

    put_in(cluster, newer)

    assert_is_kept(cluster)


def test_an_outdated_node_keeps_its_data_until_every_leader_has_answered(cluster, monkeypatch):
    reverted, received = cluster.hosts[1], OutdatedLogs.received
    write(cluster, "early")
    go_back(cluster, reverted)
    partition = cluster.partition_of("order-1")

    with monkeypatch.context() as patch:
        patch.setattr(OutdatedLogs, "received", lambda *given: given[2].partition == partition or received(*given))
        reverted.start()
        cluster.turns(DISCARD_MS)
        early = may_discard(reverted)
    rejoin(cluster, reverted)

    assert not early
    assert cluster.client().read("order-1", host=reverted, fresh=False) == ["early", "later"]


@pytest.mark.slow
def test_an_outdated_node_does_not_delete_a_replica_that_has_moved_away(monkeypatch):
    monkeypatch.setattr(replica_lifecycle, "GRACE_US", 3_000_000)
    cluster = Cluster(4).start()
    becomes_well(cluster)
    write(cluster, "early")
    partition = cluster.partition_of("order-1")
    reverted = next(host for host in cluster.hosts if partition in host.state.replicas)
    (spare,) = (host for host in cluster.hosts if partition not in host.state.replicas)
    operate(cluster, "partition move", partition=str(partition), source=reverted.name, target=spare.name)
    cluster.until(lambda: partition not in reverted.state.replicas)
    snapshot, before = copied(reverted.engine), digests(reverted, partition)
    reverted.crash(), reverted.start()
    operate(cluster, "set", name="replace-after", value="2h")
    cluster.turns(WITNESSED_MS)
    put_back(reverted, snapshot)
    monkeypatch.setattr(OutdatedLogs, "received", lambda *_: None)

    reverted.start()
    cluster.turns(DISCARD_MS)

    assert mark(reverted)
    assert digests(reverted, partition) == before != []


@pytest.mark.slow
@pytest.mark.parametrize("is_compacted_too", [False, True], ids=["its log is whole", "its log has a gap too"])
@pytest.mark.parametrize("is_older", [False, True], ids=["this version leads", "an older one leads"])
@pytest.mark.usefixtures("quiet_logs")
def test_a_reverted_node_rejoins_although_the_others_have_compacted_its_last_entries(
    monkeypatch, is_compacted_too, is_older
):
    def received_from_older(self, link, message, data, real=OutdatedLogs.received):
        real(self, link, replace(message, gap_first=0), data)

    if is_older:
        monkeypatch.setattr(OutdatedLogs, "received", received_from_older)
    with lab(Cluster) as it:
        cluster, reverted = it.cluster, it.follower
        it.append("kept", b"one")
        if is_compacted_too:
            it.append("earlier", b"gone"), it.delete("earlier")
            it.await_compaction(*it.hosts)
        for _ in range(5):
            it.append("person", b"gone")
        cluster.turns(WITNESSED_MS)
        snapshot = copied(reverted.engine)
        it.append("person", b"gone"), it.delete("person"), it.append("kept", b"two")
        it.await_compaction(*it.hosts)
        cluster.turns(WITNESSED_MS)
        end = NodeStore(snapshot).last_index(PARTITION)
        assert NodeStore(it.leader.engine).entry(PARTITION, end) != NodeStore(snapshot).entry(PARTITION, end)
        put_back(reverted, snapshot)

        reverted.start()
        rejoin(cluster, reverted)

        assert it.read(reverted, "kept") == [b"one", b"two"]
