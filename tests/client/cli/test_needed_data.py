"""`rewind status --without`, on the status of real node cores."""

import json
from contextlib import nullcontext

import pytest
from node_cores.cluster import Cluster
from node_cores.operator import LOOK_MS, becomes_well, keep_reasons, operate
from node_cores.reverts import begin_second_history, go_back, write
from real_nodes.keyed_cluster import command

from rewind.cli.needed_data import reasons_to_keep
from rewind_node.health.status import status

pytestmark = pytest.mark.usefixtures("quiet_logs")

NO_MAJORITY = "the other nodes are no majority in sync in partitions 0-2"
STOPPED = "has stopped replicas after a revert, so some events may have only one copy"
SETTLED_MS = 4000  # By then a node that has stopped counts as down, and its leaderships have moved.


class Terminal:
    """Runs the command against a host. The cluster's time passes while the command sleeps."""

    def __init__(self, monkeypatch, host):
        self._host, self._cluster = host, host.cluster
        monkeypatch.setattr("rewind.cli.status.time", self)
        monkeypatch.setattr("rewind.cli.status.ClusterOperator", lambda _: nullcontext(self))

    def health(self, **_):
        return status(self._host.state)

    def monotonic(self):
        return self._cluster.now_us / 1e6

    def sleep(self, seconds):
        self._cluster.turns(int(seconds * 1000))

    def without(self, *words):
        return command("status", "--without", *words)


@pytest.fixture
def three():
    cluster = Cluster(3).start()
    becomes_well(cluster)
    return cluster


@pytest.fixture
def terminal(three, monkeypatch):
    return Terminal(monkeypatch, three.hosts[0])


@pytest.mark.parametrize("name", ["n1", "n2"], ids=["the node that answers", "another"])
def test_a_healthy_cluster_can_do_without_one_node(terminal, name):
    result = terminal.without(name)

    assert (result.code, result.err) == (0, "")
    assert result.out.endswith(f"the cluster can do without the data of {name}\n")


def test_it_cannot_do_without_two_of_three(terminal):
    plain, as_json = terminal.without("n2,n3"), terminal.without("n2,n3", "--json")

    assert (plain.code, as_json.code) == (1, 1)
    assert plain.err == f"rewind: keep the data of n2 and n3: {NO_MAJORITY}\n"
    assert json.loads(as_json.out)["without"] == {"nodes": ["n2", "n3"], "safe": False, "reasons": [NO_MAJORITY]}


def test_a_repeated_option_checks_all_its_nodes_together(terminal):
    result = terminal.without("n2", "--without", "n3")

    assert (result.code, result.err) == (1, f"rewind: keep the data of n2 and n3: {NO_MAJORITY}\n")


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 3), (2, 3), (3, 1)])
def test_it_cannot_do_without_a_node_that_has_the_only_copy(nodes, replicas):
    cluster = Cluster(nodes, factor=replicas).start()
    cluster.turns(SETTLED_MS)
    holder = cluster.leader(1)

    assert "the other nodes are no majority in sync" in keep_reasons(cluster.hosts[0], holder.name)[0]


def test_it_can_do_without_a_node_that_is_down_but_then_without_no_other(three, terminal):
    three.hosts[1].crash()

    assert terminal.without("n2", "--wait").code == 0
    assert terminal.without("n3").code == 1


def test_a_node_that_has_just_lost_power_does_not_count(three, terminal):
    three.hosts[1].paused = True
    assert not keep_reasons(three.hosts[0], "n3"), "the last reports are still fresh"

    assert terminal.without("n3").code == 1


def test_a_replica_that_has_just_been_quarantined_does_not_count(three, monkeypatch):
    leader = three.leader(1)
    damaged, other = (host for host in three.hosts if host is not leader)
    monkeypatch.setattr("rewind_node.partition.repair.Repair.work", lambda _: None)

    damaged.state.replicas[1].quarantine("a flipped bit")
    damaged.state.touch(damaged.state.replicas[1])
    three.until(lambda: "quarantined" in str(status(leader.state)["partitions"][1]))

    assert keep_reasons(leader, other.name) == ["the other nodes are no majority in sync in partition 1"]


def test_a_wait_ends_when_another_node_has_caught_up_or_at_its_timeout(three, terminal):
    away = three.hosts[1]
    away.crash()
    write(three, "missed")
    three.turns(SETTLED_MS)
    timed_out = terminal.without("n3", "--wait", "--timeout", 1)

    away.start()
    at_once, waited = terminal.without("n3"), terminal.without("n3", "--wait", "--json")

    assert (timed_out.code, at_once.code, waited.code) == (1, 1, 0)
    assert json.loads(waited.out)["without"] == {"nodes": ["n3"], "safe": True, "reasons": []}
    assert three.client().read("order-1", host=away, fresh=False) == ["missed"]


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [3, 1])
def test_whenever_it_agrees_during_a_move_the_cluster_survives_the_loss(replicas):
    """The first moment at which it agrees to the source, and to the target, is replayed, and that disk is lost."""

    def moving():
        cluster = Cluster(4, partitions=1, factor=replicas).start()
        write(cluster, "kept")
        cluster.turns(SETTLED_MS)
        source = cluster.leader(1)
        target = next(host for host in cluster.hosts if 1 not in host.state.replicas)
        operate(cluster, "partition move", partition="1", source=source.name, target=target.name)
        return cluster, source, target

    cluster, source, target = moving()
    answers = {}
    for step in range(40):
        for host in source, target:
            asked = next(other for other in cluster.hosts if other not in (source, target))
            answers.setdefault((host.name, not keep_reasons(asked, host.name)), step)
        cluster.turns(LOOK_MS)

    assert (source.name, True) in answers
    assert replicas == 3 or {(source.name, False), (target.name, False)} <= answers.keys()
    for (name, is_safe), step in answers.items():
        if is_safe:
            cluster, *_ = moving()
            cluster.turns(step * LOOK_MS)
            next(host for host in cluster.hosts if host.name == name).wipe()
            assert cluster.client().read("order-1") == ["kept"]


def test_it_keeps_all_nodes_while_a_log_has_diverged(three):
    holder, _, asked = three.hosts
    begin_second_history(three)
    holder.start()
    three.turns(SETTLED_MS)
    while_up = [keep_reasons(asked, name) for name in ("n1", "n2", "n3")]
    holder.crash()
    three.turns(SETTLED_MS)

    assert all(f"n1 {STOPPED}" in reasons for reasons in (*while_up, keep_reasons(asked, "n1")))


def test_an_outdated_node_is_kept_until_it_has_compared_its_logs_itself(three):
    asked, reverted, _ = three.hosts
    go_back(three, reverted)
    reverted.start()
    three.turns(2000)

    assert keep_reasons(asked, "n2") == [f"n2 {STOPPED}"]


@pytest.mark.parametrize("words", [("n9",), ("",), ("n1,",), ("n1", "--check"), ("n1", "--watch")], ids=str)
def test_an_unknown_name_or_another_question_is_wrong_usage(terminal, words):
    assert terminal.without(*words).code == 2


def test_a_node_without_a_cluster_gives_a_reason_to_keep_the_data(three):
    shown = status(three.hosts[0].state)

    assert reasons_to_keep({"nodes": shown["nodes"], "partitions": []}, ["n2"])
