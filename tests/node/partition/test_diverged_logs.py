"""A log that is intact and committed is never overwritten, whatever a leader has in its place."""

from dataclasses import replace

import msgspec
import pytest
from node_cores.cluster import Cluster, events_named
from node_cores.operator import becomes_well
from node_cores.reverts import (
    WITNESSED_MS,
    begin_second_history,
    compact_as_before_0_11,
    copied,
    delete_and_compact,
    digests,
    put_back,
    start_and_elect,
    write,
)
from node_storage.corruption import flip
from planted.compaction_scripts import PARTITION, SECRET, lab

from rewind_cluster.entry import Entry
from rewind_cluster.protocol.client_messages import Code, GetVersion
from rewind_node.formation.log_report import read_log_report
from rewind_node.formation.revert_detection import RevertDetector
from rewind_node.health.status import status
from rewind_node.partition.deletion.entry_compaction import as_gap
from rewind_node.partition.log_comparison import LogComparison
from rewind_node.placement import replica_lifecycle
from rewind_node.placement.controller import Controller
from rewind_node.placement.leader_transfer import LeaderBalancer
from rewind_node.placement.withdrawn_logs import WithdrawnLogs
from rewind_node.state.write_counts import accept_as_current
from rewind_node.storage.log.prepared import Prepared, Recovery
from rewind_node.storage.log.store import NodeStore


@pytest.fixture
def no_witnesses(monkeypatch):
    """Leave a revert unnoticed, as one of the last two seconds before a crash is."""
    monkeypatch.setattr(RevertDetector, "reported", lambda *_: None)


def diverged(cluster, host, partition):
    return cluster.until(lambda: (repair := host.state.repairs.get(partition)) and repair.diverged)


@pytest.mark.usefixtures("no_witnesses")
def test_a_holder_that_crashed_before_its_checkpoint_keeps_its_log_and_says_so(cluster):
    holder, _, other = cluster.hosts
    partition = cluster.partition_of("order-1")
    begin_second_history(cluster)
    before, applied = digests(holder, partition), NodeStore(holder.engine).known_state(partition).applied

    holder.start()
    index = diverged(cluster, holder, partition)
    cluster.turns(3000)

    assert applied < index
    assert digests(holder, partition) == before
    assert digests(other, partition)[: index - 1] == before[: index - 1]
    line = status(other.state)["attention"][0]
    assert line.startswith("node n1: its log has diverged from the leader's in ")
    assert f"partition {partition} at entry {index}" in line
    assert "acknowledged events may exist only here" in line


@pytest.mark.usefixtures("no_witnesses")
def test_a_diverged_replica_stays_stopped_after_a_restart_also_as_the_original(cluster):
    holder = cluster.hosts[0]
    partition = cluster.partition_of("order-1")
    begin_second_history(cluster)
    holder.start()
    index = diverged(cluster, holder, partition)
    for host in cluster.hosts:
        host.crash()
    accept_as_current(NodeStore(holder.engine))

    holder.start()
    client = cluster.client()
    client.hello(holder)
    answer, _ = client.ask(
        holder, GetVersion, partition=partition, context=1, stream="order-1", fresh=False, at_least=0
    )

    assert answer.code == Code.DAMAGED
    assert holder.state.repairs[partition].diverged == index


@pytest.mark.usefixtures("no_witnesses")
@pytest.mark.parametrize("before_end", [4, 3, 2], ids=["a common entry", "the first that differs", "a later one"])
def test_a_repair_does_not_overwrite_a_log_that_has_also_diverged(cluster, before_end):
    holder = cluster.hosts[0]
    partition = cluster.partition_of("order-1")
    begin_second_history(cluster, stream="{order-1}-too")
    intact = digests(holder, partition)
    damaged = len(intact) - before_end
    flip(holder, f"log:{partition}", damaged.to_bytes(8))

    holder.start()
    cluster.until(lambda: partition in holder.state.replicas or partition in holder.state.repairs)
    if partition in holder.state.replicas:
        holder.state.replicas[partition].quarantine("a read has found it")
    diverged(cluster, holder, partition)

    assert NodeStore(holder.engine).last_index(partition) == len(intact)
    assert intact[-2] in NodeStore(holder.engine).entry(partition, len(intact))


@pytest.mark.slow
@pytest.mark.usefixtures("no_witnesses")
@pytest.mark.parametrize("is_compacted", [False, True], ids=["not applied", "in a gap"])
def test_a_longer_log_of_the_idle_leaders_own_term_is_kept_and_reported(cluster, monkeypatch, is_compacted):
    monkeypatch.setattr(LeaderBalancer, "work", lambda _: None)
    (holder, reverted, absent), partition = cluster.hosts, cluster.partition_of("order-1")
    write(cluster, "common")
    cluster.turns(WITNESSED_MS)
    for host in cluster.hosts:
        host.crash()
    snapshot = copied(reverted.engine)
    start_and_elect(cluster, reverted, holder)
    common = digests(holder, partition)
    for number in range(8):
        write(cluster, f"lost-{number}")
    cluster.turns(11_000 if is_compacted else WITNESSED_MS)
    holder.crash(), put_back(reverted, snapshot)
    start_and_elect(cluster, reverted, absent)
    assert digests(reverted, partition) == common
    if is_compacted:
        store = NodeStore(holder.engine)
        *lost, last = map(Entry.decode, store.scan_entries(partition, len(common) + 1, store.last_index(partition)))
        store.replace_entry(partition, as_gap(lost, last.index))
        store.commit()
    before = digests(holder, partition)

    holder.start()
    cluster.turns(3000)

    assert "node n1: its log has diverged" in status(absent.state)["attention"][0]
    assert holder.state.repairs[partition].diverged == len(common) + 1
    assert digests(holder, partition) == before


@pytest.mark.slow
@pytest.mark.usefixtures("no_witnesses")
def test_a_log_that_a_gap_has_joined_to_another_history_is_kept_if_its_positions_contradict_that(cluster, monkeypatch):
    monkeypatch.setattr(LeaderBalancer, "work", lambda _: None)
    (holder, reverted, absent), partition = cluster.hosts, cluster.partition_of("order-1")
    cluster.turns(WITNESSED_MS)
    for host in cluster.hosts:
        host.crash()
    snapshot = copied(reverted.engine)
    start_and_elect(cluster, reverted, holder)
    assert cluster.client().append("order-1", events_named(*"abcdefgh"))[0] == Code.OK
    cluster.turns(WITNESSED_MS)
    holder.crash(), put_back(reverted, snapshot)
    start_and_elect(cluster, reverted, absent)
    write(cluster, "second"), write(cluster, "third")
    delete_and_compact(cluster, reverted, absent)
    reverted.crash(), absent.crash()
    start_and_elect(cluster, reverted, absent)  # This leader's first append begins at the end of the holder's log.
    before = digests(holder, partition)

    holder.start()
    diverged(cluster, holder, partition)

    assert len(digests(holder, partition)) > len(before)
    assert digests(holder, partition)[: len(before)] == before


@pytest.mark.slow
@pytest.mark.usefixtures("quiet_logs")
def test_a_witness_of_a_second_history_compacts_nothing_while_the_reverted_node_is_a_member(monkeypatch):
    def answer(detector, *messages, real=RevertDetector.answer):
        return msgspec.structs.replace(real(detector, *messages), may_have_lost=detector._state.me.id == reverted_id)

    with lab(Cluster) as it:
        reverted_id = it.other.state.me.id
        monkeypatch.setattr(RevertDetector, "answer", answer)
        it.follower.crash(), it.follower.start()
        becomes_well(it.cluster)

        it.append("person", SECRET), it.delete("person")
        it.await_compaction(it.leader)
        it.cluster.turns(3000)

        assert it.has_secret(it.follower)
        it.other.wipe(), it.other.start()
        it.cluster.until(lambda: it.follower.state.replicas[PARTITION].compacted)
        assert not it.has_secret(it.follower)


def test_a_witness_keeps_even_the_entries_that_it_does_not_know_as_committed(cluster):
    holder = cluster.hosts[0]
    stream = next(f"s{n}" for n in range(99) if cluster.partition_of(f"s{n}") != cluster.partition_of("order-1"))
    partition = cluster.partition_of(stream)
    begin_second_history(cluster, stream=stream)
    before = digests(holder, partition)

    holder.start()
    known = holder.state.replicas[partition].raft.log.protected
    index = diverged(cluster, holder, partition)

    assert known < index
    assert digests(holder, partition) == before


@pytest.mark.usefixtures("no_witnesses")
def test_a_node_whose_partition_0_has_diverged_stops_all_its_replicas(cluster):
    holder = cluster.hosts[0]
    control = holder.state.control
    control.conflict = control.applied
    control.quarantine("a leader's log differs")

    diverged(cluster, holder, 0)
    cluster.turns(2)
    running = dict(holder.state.replicas)
    holder.crash(), holder.start()
    cluster.turns(2)

    assert running == holder.state.replicas == {}
    assert all(repair.is_stopped for repair in holder.state.repairs.values())


@pytest.mark.usefixtures("no_witnesses")
@pytest.mark.parametrize("goes_back", [True, False], ids=["diverged", "the same history"])
@pytest.mark.parametrize("balances", [True, False], ids=["reused", "deleted"])
def test_a_replica_that_was_replaced_during_its_absence_is_kept_if_it_has_diverged(monkeypatch, goes_back, balances):
    monkeypatch.setattr(replica_lifecycle, "GRACE_US", 3_000_000)
    cluster = Cluster(4).start()
    cluster.turns(8000)
    partition = cluster.partition_of("order-1")
    members = [host for host in cluster.hosts if partition in host.state.replicas]
    (spare,) = set(cluster.hosts) - set(members)
    holder, reverted, absent = sorted(members, key=lambda host: votes(host.state.control.raft))
    absent.crash()
    write(cluster, "common")
    snapshot = copied(reverted.engine)
    write(cluster, "first")
    cluster.turns(WITNESSED_MS)
    holder.crash()
    put_back(reverted, snapshot if goes_back else reverted.engine)
    reverted.start(), absent.start()
    write(cluster, "second")
    for host in reverted, absent, spare:
        host.state.map.settings = replace(host.state.map.settings, replace_after_us=5_000_000)
    cluster.until(lambda: partition in spare.state.replicas and votes(spare.state.replicas[partition].raft), 60_000)
    cluster.turns(3000)
    before = digests(holder, partition)

    if balances:  # The node gets the partition back before any leader has answered it.
        monkeypatch.setattr(WithdrawnLogs, "ask", lambda _: None)
    else:
        monkeypatch.setattr(Controller, "work", lambda *_: None)
    holder.start()
    cluster.turns(7000)

    assert digests(holder, partition)[: len(before)] == (before if goes_back or balances else [])
    assert ("its log has diverged" in str(status(spare.state)["attention"])) == goes_back


class Replaced:
    """Four hosts, of which `holder` is replaced in the partition of `order-1`, after a term that may be repeated."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(replica_lifecycle, "GRACE_US", 3_000_000)
        monkeypatch.setattr(LeaderBalancer, "work", lambda _: None)
        self._monkeypatch = monkeypatch
        self.cluster = cluster = Cluster(4).start()
        cluster.turns(8000)
        self.partition = partition = cluster.partition_of("order-1")
        self.kept = next(f"s{n}" for n in range(99) if cluster.partition_of(f"s{n}") == partition)
        members = [host for host in cluster.hosts if partition in host.state.replicas]
        (self.spare,) = set(cluster.hosts) - set(members)
        self.holder, self.reverted, self.absent = sorted(members, key=lambda host: votes(host.state.control.raft))
        for host in members:
            host.crash()
        self._snapshot = copied(self.reverted.engine)
        start_and_elect(cluster, self.reverted, self.holder)

    def write(self, streams):
        """Append to `order-1` for each dot, and to a stream that stays for each other character."""
        client = self.cluster.client(f"writer-{self.cluster.now_us}")
        for each in streams:
            assert client.append("order-1" if each == "." else self.kept, events_named(each))[0] == Code.OK

    def lose_holder(self, *, goes_back=True):
        self.cluster.turns(WITNESSED_MS)
        self.holder.crash()
        if goes_back:
            put_back(self.reverted, self._snapshot)
            start_and_elect(self.cluster, self.reverted, self.absent)
        else:
            self.absent.start()

    def replace_holder(self, *, compacts):
        hosts, replicas = (self.reverted, self.absent, self.spare), self.spare.state.replicas
        for host in hosts:
            host.state.map.settings = replace(host.state.map.settings, replace_after_us=5_000_000)
        self.cluster.until(lambda: self.partition in replicas and votes(replicas[self.partition].raft), 60_000)
        self.cluster.turns(2000)
        if compacts:
            delete_and_compact(self.cluster, *hosts)
        self._monkeypatch.setattr(Controller, "work", lambda *_: None)

    def entry(self, host, index):
        return Entry.decode(NodeStore(host.engine).entry(self.partition, index))

    def is_kept(self, wait_ms=7000):
        """Start the holder, and return whether it keeps and reports its log. Otherwise it must delete it."""
        before = digests(self.holder, self.partition)
        self.holder.start()
        self.cluster.turns(wait_ms)
        is_reported = "its log has diverged" in str(status(self.spare.state)["attention"])
        assert digests(self.holder, self.partition) == (before if is_reported else [])
        return is_reported


@pytest.fixture
def replaced(monkeypatch, no_witnesses):  # noqa: ARG001
    return Replaced(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("goes_back", [True, False], ids=["diverged", "the same history"])
def test_a_replaced_replica_is_kept_if_it_has_diverged_in_a_term_that_the_leader_has_compacted(replaced, goes_back):
    replaced.write("." * 5)
    replaced.lose_holder(goes_back=goes_back)
    replaced.write("." * 9)
    replaced.replace_holder(compacts=True)
    end = NodeStore(replaced.holder.engine).last_index(replaced.partition)
    gap = replaced.entry(replaced.spare, end)
    assert (gap.first_index < end < gap.index, gap.term) == (True, replaced.entry(replaced.holder, end).term)

    assert replaced.is_kept() == goes_back


@pytest.mark.slow
@pytest.mark.parametrize("after_gap_start", [-1, 2], ids=["the deciding entry", "one inside the leader's gap"])
def test_a_replaced_replica_that_has_diverged_is_not_repaired_with_the_leaders_gap(replaced, after_gap_start):
    replaced.write("." * 7)
    replaced.lose_holder()
    replaced.write("." * 11)
    replaced.replace_holder(compacts=True)
    holder, partition = replaced.holder, replaced.partition
    last = replaced.entry(holder, NodeStore(holder.engine).last_index(partition))
    gap = replaced.entry(replaced.spare, last.index)
    flip(holder, f"log:{partition}", (gap.first_index + after_gap_start).to_bytes(8))

    holder.start()
    replaced.cluster.turns(7000)

    assert "its log has diverged" in str(status(replaced.spare.state)["attention"])
    assert replaced.entry(holder, last.index) == last


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [True, False], ids=["it ends with a membership", "it ends with records"])
def test_a_replaced_replica_is_kept_if_a_shorter_history_ends_in_its_gap(replaced, is_idle):
    replaced.write("." * 20 + "k")
    delete_and_compact(replaced.cluster, replaced.holder)
    replaced.lose_holder()
    replaced.write(".")
    replaced.replace_holder(compacts=False)
    if not is_idle:
        replaced.write(".")
    end = NodeStore(replaced.spare.engine).last_index(replaced.partition)
    gap = replaced.entry(replaced.holder, end)
    assert (gap.index > end, gap.term) == (True, replaced.entry(replaced.spare, end).term)

    assert replaced.is_kept()


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [True, False], ids=["it ends with a membership", "it ends with records"])
def test_a_replaced_replica_is_kept_if_a_shorter_history_ends_in_an_older_versions_gap(replaced, is_idle):
    replaced.write("." * 20 + "k")
    compact_as_before_0_11(replaced.cluster, replaced.holder)
    replaced.lose_holder()
    replaced.write(".")
    replaced.replace_holder(compacts=False)
    before = digests(replaced.holder, replaced.partition)
    if not is_idle:
        replaced.write(".")

    replaced.holder.start()
    replaced.cluster.turns(12_000)
    if not is_idle:  # Nothing can be compared until the leader's log reaches the end of the gap.
        replaced.write("." * 20)
        replaced.cluster.turns(3000)

    assert "its log has diverged" in str(status(replaced.spare.state)["attention"])
    assert digests(replaced.holder, replaced.partition) == before


@pytest.mark.slow
def test_a_lost_write_does_not_mark_a_replaced_replica_as_diverged(replaced):
    replaced.write("." * 7)
    replaced.lose_holder(goes_back=False)
    replaced.write("." * 5)
    replaced.replace_holder(compacts=True)
    holder, partition = replaced.holder, replaced.partition
    gap = replaced.entry(replaced.spare, NodeStore(holder.engine).last_index(partition))
    lost = replaced.entry(holder, gap.first_index - 1)
    stale = Entry.build(lost.kind, lost.term - 1, lost.index, lost.timestamp, bytes(range(16)))
    holder.engine.put(f"log:{partition}", [(lost.index.to_bytes(8), stale.data)])
    holder.engine.commit()

    assert not replaced.is_kept(wait_ms=9000)


@pytest.mark.slow
def test_a_replaced_replica_is_not_deleted_while_its_comparison_goes_from_gap_to_gap(replaced, monkeypatch):
    replaced.write("k..." * 6)
    delete_and_compact(replaced.cluster, replaced.holder)
    replaced.lose_holder()
    replaced.write("..k." * 5 + "." * 12)
    replaced.replace_holder(compacts=True)
    answered, differs = {}, LogComparison.differs

    def differs_after_a_cache_miss(comparison, message, theirs):
        since_us = answered.setdefault(message.first, replaced.cluster.now_us)
        return replaced.cluster.now_us > since_us and differs(comparison, message, theirs)

    monkeypatch.setattr(LogComparison, "differs", differs_after_a_cache_miss)

    assert replaced.is_kept(wait_ms=20_000)
    assert max(answered.values()) - min(answered.values()) > replica_lifecycle.GRACE_US


def votes(raft):
    return raft.replica in raft.membership.voters


@pytest.mark.parametrize(
    ("reasons", "gap", "expected"), [("a", 3, 0), ("aba", 3, 0), ("aa", 0, 0), ("aa", 3, 3), ("abcdef", 3, 3)]
)
def test_a_mismatch_after_a_gap_is_a_conflict_only_if_repairs_do_not_help(cluster, reasons, gap, expected):
    write(cluster, "a"), write(cluster, "b")
    partition = cluster.partition_of("order-1")
    host = next(host for host in cluster.hosts if host is not cluster.leader(partition))

    for reason in reasons:
        replica = host.state.replicas[partition]
        replica.suspect_gap = gap
        replica.quarantine(reason)
        cluster.turns(1000)

    assert host.state.commit_indexes.of(partition, replica.raft.replica).diverged == expected
    assert (partition in host.state.replicas) == (not expected)


def test_a_conflict_in_a_corrupt_log_is_repaired(cluster):
    write(cluster, "a"), write(cluster, "b")
    cluster.turns(WITNESSED_MS)
    partition = cluster.partition_of("order-1")
    host = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    flip(host, f"log:{partition}", (3).to_bytes(8))
    replica = host.state.replicas[partition]
    replica.conflict = 4
    replica.quarantine("a leader's log differs")

    cluster.until(lambda: host.state.replicas.get(partition) not in (None, replica))

    assert digests(host, partition) == digests(cluster.leader(partition), partition)


@pytest.mark.usefixtures("no_witnesses")
def test_a_recovery_counts_the_stored_commit_index_as_applied(cluster):
    holder = cluster.hosts[0]
    partition = cluster.partition_of("order-1")
    begin_second_history(cluster)
    store = NodeStore(holder.engine)

    report = read_log_report(store, Prepared(cluster.hosts[2].state.cluster_id, recovery=Recovery()))

    assert report.logs[partition].applied == store.last_index(partition) > store.known_state(partition).applied
