"""A node whose directory has gone back in time takes no part, and rejoins only if the others can do without it."""

import pytest
from msgspec.structs import replace
from node_cores.cluster import Cluster
from node_cores.operator import becomes_well, give_up_data, operate
from node_cores.reverts import (
    DISCARD_MS,
    WITNESSED_MS,
    begin_second_history,
    copied,
    go_back,
    mark,
    may_discard,
    put_back,
    rejoin,
    write,
)
from node_storage.corruption import flip

from rewind_cluster.control_records import SettingChange
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Code
from rewind_node.exits import RemovedNodeError
from rewind_node.formation import revert_detection
from rewind_node.formation.other_clusters import SEEDS_KEY
from rewind_node.health import reports
from rewind_node.health.status import status
from rewind_node.state.write_counts import HISTORY_KEY, accept_as_current
from rewind_node.storage.base.errors import DataDirectoryInUseError
from rewind_node.storage.log.store import NodeStore


@pytest.mark.parametrize("restart", [False, True], ids=["same run", "later run"])
def test_one_reverted_node_stops_its_replicas_and_then_may_discard_them(cluster, restart):
    witness, reverted, _ = cluster.hosts
    go_back(cluster, reverted, restart=restart)

    reverted.start()
    cluster.turns(1500)
    early, shown = may_discard(reverted), status(witness.state)
    cluster.until(lambda: may_discard(reverted))

    assert not early
    assert not reverted.state.replicas
    assert shown["attention"][0].startswith("node n2: its data directory has gone back in time, as n")
    assert [row["state"] for row in shown["nodes"]] == ["up", "outdated", "up"]
    assert cluster.client().read("order-1") == ["later"]


def test_two_reverted_nodes_neither_elect_each_other_nor_discard_their_data(cluster):
    witness, *reverted = cluster.hosts
    go_back(cluster, *reverted)

    for host in reverted:
        host.start()
    cluster.turns(DISCARD_MS)

    assert [cluster.leader(partition) for partition in range(3)] == [None] * 3
    assert [(mark(host).has_taken_part, may_discard(host)) for host in reverted] == [(False, False)] * 2
    assert f"with --cluster {witness.state.cluster_id} --snapshot-time 19" in str(status(witness.state))


def test_a_starting_node_waits_for_a_witness_that_is_slow_to_answer(cluster):
    witness, *reverted = cluster.hosts
    go_back(cluster, *reverted)

    witness.paused = True  # Its connections come up, but it answers no hello.
    for host in reverted:
        host.start()
    cluster.turns(3500)
    witness.paused = False
    cluster.turns(100)

    assert [mark(host).has_taken_part for host in reverted] == [False, False]


def test_two_nodes_start_without_the_third(cluster):
    for host in cluster.hosts:
        host.crash()

    for host in cluster.hosts[:2]:
        host.start()

    write(cluster, "taken")


def test_a_witness_that_cannot_be_dialled_is_heard_by_its_hello(cluster):
    witness, reverted, other = cluster.hosts
    go_back(cluster, reverted)
    other.crash()
    cluster.lose(witness.peer_address)

    reverted.start()

    assert cluster.until(lambda: mark(reverted), 200).witness == "n1"


def test_the_mark_outlasts_a_restart_without_any_witness(cluster):
    reverted = cluster.hosts[1]
    go_back(cluster, reverted)
    reverted.start()
    cluster.until(lambda: mark(reverted))

    for host in cluster.hosts:
        host.crash()
    reverted.start()
    cluster.turns(2)

    assert not reverted.state.replicas


def test_an_outdated_copy_at_another_address_exits_while_its_original_is_down(cluster):
    original = cluster.hosts[1]
    go_back(cluster, original)
    copy = cluster.add_host("n2")
    copy.node_id, copy.engine = original.node_id, original.engine

    copy.start()

    with pytest.raises(DataDirectoryInUseError, match=f"an outdated copy: .* at {original.peer_address}"):
        cluster.turns(100)
    with pytest.raises(DataDirectoryInUseError, match=r"in the runbook, with --cluster \w+ --snapshot-time 19"):
        copy.start()


@pytest.mark.parametrize("restart", [False, True], ids=["same process", "restarted"])
def test_a_node_that_has_outrun_the_witnessed_count_is_outdated_and_waits_for_an_operator(cluster, restart):
    holder, reverted, _ = cluster.hosts
    begin_second_history(cluster)
    for number in range(5):
        write(cluster, f"catching up {number}")
        cluster.turns(1000)
    if restart:
        reverted.crash(), reverted.start()

    holder.start()
    cluster.turns(DISCARD_MS)

    witnessed = holder.state.write_counts.witnessed[reverted.node_id].writes
    assert reverted.state.write_counts.history.newest.count > witnessed.count
    assert (mark(reverted).has_taken_part, may_discard(reverted)) == (True, False)
    assert "it has taken part since, so acknowledged events may be lost" in str(status(holder.state)["attention"])


def test_a_node_that_goes_back_to_when_it_was_alone_has_taken_part():
    cluster = Cluster(1).start()
    founder = cluster.hosts[0]
    write(cluster, "alone")
    snapshot = copied(founder.engine)
    cluster.add_host("n2").start()
    cluster.until(lambda: founder.node_id in cluster.hosts[1].state.write_counts.witnessed)
    cluster.turns(WITNESSED_MS)
    put_back(founder, snapshot)

    founder.start()

    assert cluster.until(lambda: mark(founder)).has_taken_part


@pytest.mark.parametrize("is_seed", [True, False], ids=["a seed", "a later node"])
def test_a_snapshot_from_before_the_node_had_joined_needs_no_operator(is_seed):
    cluster = Cluster(3)
    host = cluster.hosts[1] if is_seed else cluster.start().add_host("n4")
    host.start()
    host.engine.commit()
    snapshot = copied(host.engine)
    for other in cluster.hosts:
        other.node or other.start()
    becomes_well(cluster)
    write(cluster, "later")
    cluster.turns(WITNESSED_MS)
    put_back(host, snapshot)

    host.start()
    rejoin(cluster, host)

    assert cluster.client().read("order-1") == ["later"]


def test_a_drained_node_that_rejoins_stays_drained(cluster):
    witness, reverted, _ = cluster.hosts
    becomes_well(cluster)
    operate(cluster, "node drain", node="n2")
    former = reverted.node_id
    go_back(cluster, reverted)
    reverted.start()
    cluster.until(lambda: may_discard(reverted))

    reverted.wipe(), reverted.start()
    cluster.until(lambda: former in witness.state.map.removed)

    assert [(row["duty"], row["leads"]) for row in status(witness.state)["nodes"] if row["name"] == "n2"] == [
        ("drained", 0)
    ]
    assert set(reverted.state.replicas) == {0, 1, 2}
    operate(cluster, "node undrain", node="n2")
    assert becomes_well(cluster)


def test_a_snapshot_that_is_put_back_after_its_node_has_rejoined_is_given_up(cluster):
    reverted = cluster.hosts[1]
    go_back(cluster, reverted)
    former, snapshot = reverted.node_id, copied(reverted.engine)
    reverted.start()
    rejoin(cluster, reverted)
    cluster.until(lambda: former in reverted.state.map.removed)
    put_back(reverted, snapshot)
    reverted.node_id = former

    reverted.start()
    with pytest.raises(RemovedNodeError, match='"A node has lost its data" in the runbook'):
        cluster.turns(5000)
    reverted.crash()
    give_up_data(cluster, reverted)

    assert cluster.client().read("order-1", host=reverted, fresh=False) == ["later"]


def test_an_outdated_node_keeps_a_diverged_log(cluster):
    holder, reverted, _ = cluster.hosts
    begin_second_history(cluster)
    reverted.crash()
    accept_as_current(NodeStore(reverted.engine))
    reverted.engine.commit()
    reverted.start(), holder.start()
    cluster.until(lambda: any(repair.diverged for repair in holder.state.repairs.values()))
    snapshot = copied(holder.engine)
    write(
        cluster, "later", next(f"s{n}" for n in range(99) if cluster.partition_of(f"s{n}") not in holder.state.repairs)
    )
    cluster.turns(WITNESSED_MS)
    put_back(holder, snapshot)

    holder.start()
    cluster.turns(DISCARD_MS)

    assert (mark(holder).has_taken_part, may_discard(holder)) == (False, False)
    assert "it keeps its data, because a log has diverged" in str(status(reverted.state)["attention"])


def test_a_node_that_goes_back_with_its_memory_begins_another_incarnation(cluster):
    witness, reverted, other = cluster.hosts
    write(cluster, "early")
    cluster.turns(WITNESSED_MS)
    counts, detector = reverted.state.write_counts, reverted.core.handshake._reverts
    history, incarnation = counts.history, detector._incarnation
    write(cluster, "lost")
    cluster.turns(WITNESSED_MS)

    witness.crash()
    counts.history, detector._incarnation = history, incarnation
    for number in range(4):
        write(cluster, f"catching up {number}")
        cluster.turns(1000)
    witness.start()

    assert cluster.until(lambda: mark(reverted), 200).witness == "n1"
    assert mark(other) is None


def test_an_idle_node_writes_nothing(cluster):
    write(cluster, "last")
    cluster.turns(12_000)  # until the checkpoints are written
    before = [host.state.metrics.commits for host in cluster.hosts]

    cluster.turns(3000)

    assert [host.state.metrics.commits for host in cluster.hosts] == before


# No false alarm.


def test_a_count_is_reported_only_once_it_is_durable(cluster):
    host = cluster.hosts[1]
    write(cluster, "counted")

    assert host.core.handshake._reverts.count()
    reported = reports.report(host.state).writes
    host.crash(), host.start()

    assert host.state.write_counts.history.contains(reported)


def rename(host, table, key):
    value = host.engine.get(table, key)
    host.engine.delete(table, [key])
    host.engine.put(table, [(key[:-1] + bytes([key[-1] ^ 1]), value)])
    host.engine.commit()


@pytest.mark.parametrize("corrupt", [flip, rename], ids=["value", "key"])
def test_a_corrupt_history_counts_as_unknown(cluster, corrupt):
    host = cluster.hosts[1]
    cluster.turns(WITNESSED_MS)
    host.crash()
    corrupt(host, "node", HISTORY_KEY.encode())

    host.start()
    becomes_well(cluster)
    go_back(cluster, host)
    host.start()

    assert cluster.until(lambda: mark(host), 200), "it is protected again"


def test_an_original_adopts_what_a_witness_that_returns_later_has_seen(cluster):
    late, original, other = cluster.hosts
    go_back(cluster, original)
    late.crash(), other.crash()
    accept_as_current(NodeStore(original.engine))
    original.engine.commit()
    original.start()
    original.crash()

    for host in original, other, late:
        host.start()
        cluster.turns(100)

    assert mark(original) is None


def run_as_older_program(monkeypatch, *hosts):
    """Let hosts neither report nor witness write counts, as 0.7.0 does."""
    detector, report = revert_detection.RevertDetector, reports.report
    for name, result in {"_check": False, "count": False, "reported": None}.items():

        def skipped(self, *arguments, method=getattr(detector, name), result=result):  # noqa: B008
            return result if self._state.me.name in [host.name for host in hosts] else method(self, *arguments)

        monkeypatch.setattr(detector, name, skipped)

    def without_count(state):
        full = report(state)
        return replace(full, writes=None) if state.me.name in [host.name for host in hosts] else full

    monkeypatch.setattr(reports, "report", without_count)


@pytest.mark.parametrize("rolled_back", [1, 3], ids=["alone", "with its witnesses"])
def test_a_node_that_has_caught_up_under_an_older_program_is_sound_at_the_next_upgrade(
    cluster, monkeypatch, rolled_back
):
    reverted = cluster.hosts[0]
    go_back(cluster, reverted)
    older = cluster.hosts[:rolled_back]
    for host in cluster.hosts:
        host.crash()

    with monkeypatch.context() as patch:
        run_as_older_program(patch, *older)
        for host in cluster.hosts:
            host.start()
        becomes_well(cluster)
    for host in older:
        NodeStore(host.engine).put_node_value(SEEDS_KEY, ",".join(cluster.seeds).encode())
        host.engine.commit()
        host.crash()
    for host in older:
        host.start()

    assert becomes_well(cluster)


@pytest.mark.parametrize("exhausted", ["n1", "n2"], ids=["the witness", "the reverted node"])
def test_a_lost_change_of_the_map_is_noticed_although_a_disk_reserve_was_exhausted(cluster, exhausted):
    _, reverted, absent = cluster.hosts
    absent.crash()
    for host in cluster.hosts:
        host.full = host.exhausted = host.name == exhausted
    cluster.turns(5000)
    snapshot, answers = copied(reverted.engine), []
    control = cluster.await_leader(CONTROL).state.control
    control.change(lambda: [SettingChange("copy-share", "10%")], lambda code, _: answers.append(code))
    cluster.turns(WITNESSED_MS)
    assert answers == [Code.OK]
    put_back(reverted, snapshot)

    reverted.start(), absent.start()
    cluster.turns(1500)

    assert mark(reverted)


def test_a_node_without_headroom_stores_no_counts(cluster, monkeypatch):
    full = cluster.hosts[0]
    full.full = full.exhausted = True
    monkeypatch.setattr(full.engine, "has_room", lambda _: False)
    cluster.turns(100)
    counts = full.state.write_counts
    before = counts.history, dict(counts.witnessed)

    cluster.turns(WITNESSED_MS)
    write(cluster, "later")
    cluster.turns(WITNESSED_MS)

    assert (counts.history, counts.witnessed) == before
