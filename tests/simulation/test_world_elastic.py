"""Clusters that grow, shrink and are repaired: what the faults do, and that the shipped controller copes with them."""

from collections.abc import Iterator
from typing import Any

import pytest
from simulator.campaign import run_seed
from simulator.faults.elastic import ELASTIC_KINDS, FIRST_SEED, order
from simulator.faults.kinds import apply
from simulator.flavours import draw_plan
from simulator.hurry import hurried
from simulator.invariants import Invariants
from simulator.plan import Fault
from simulator.settling import unsettled

from rewind_cluster.control_records import NodeState

SEEDS = {  # each has failed once
    20_005: "a node is to be replaced by one that has the same partitions",
    20_007: "a disk is below its reserve while replicas move",
    20_014: "a node begins anew when one that came late leads partition 0",
    20_019: "two nodes lose their disks, and each has a copy that the other's waits for",
    20_043: "a node has to repair partition 0, which one leads that it has not heard of",
    110_037: "a learner gets its next ID in the turn in which it learns that the last one is done with",
    110_060: "a replica that was placed by hand loses its vote",
    100_060: "of four nodes one is replaced, and the one without a vote loses its disk meanwhile",
    100_386: "an old disk runs again, and the node that has its name loses its disk, too",
    102_134: "a node joins just before one that has moved begins to lead partition 0",
    103_307: "a node is removed that has just come under the name of a lost one",
    105_053: "the source of a move is cut off, and another voter loses its disk",
    105_604: "the same, under a leader that has never heard the source",
    105_429: "a node is connected again while its replica is no member, which later leads",
    106_455: "a new controller balances before it has missed a lost disk",
    108_446: "a voter of partition 0 and the learner that is to vote for it lose their disks at once",
    101_696: "two appends of unknown outcome are made again, the later one first",
    101_829: "the only node that knows a membership to be committed loses its disk",
    101_825: "a copy ends, gets its vote and lags again in the turn in which the next is decided on",
    109_977: "the same, where it lags by the entry that takes another's vote",
    112_867: "a founder's removal is taken back when it has just left partition 0",
    114_407: "a group's member speaks again while its partition is being taken over",
    118_981: "an old disk runs again while the node that has its name leads partition 0",
    101_233: "a successor takes over a replica of a partition whose leader was chosen by hand",
    101_250: "an old disk starts elsewhere while the level rises",
    101_813: "the disk of a node that came late starts elsewhere while the level rises",
    101_452: "welcomes of a process that has stopped arrive together with the end of their connection",
    124_311: "a hello arrives when its node has been upgraded and runs again",
    124_593: "the same, after a crash",
    120_398: "a voter of partition 0 is cut off and leaves, and another loses its disk just before the votes change",
    123_035: "partition 0 grows to five voters just after two of them have lost their disks",
    126_058: "a node is replaced that has just come under the name of a lost one, which is not given up yet",
    127_778: "a replica has lost its vote before the level rises",
    202_731: "two of the three that are about to vote in partition 0 would lose their disks at once",
}


@pytest.fixture
def elastic(make_world: Any) -> Iterator[Any]:
    """Return a world of three nodes and a fourth that comes late, with the shipped controller."""
    with hurried():
        world = make_world(elastic=True, late_nodes=1)
        world.invariants = Invariants(world)
        world.turned.append(world.invariants.look)
        yield world.found()
    assert not world.invariants.findings


def strike(world: Any, kind: str, *nodes: int, for_us: int = 500_000) -> None:
    """Let a fault happen now."""
    apply(world, Fault(world.now_us, kind, nodes, for_us, 1))


def settle(world: Any) -> None:
    """Let time pass until the fourth node is there and all is where it should be."""
    world.until(lambda: world.hosts[3].up and not list(unsettled(world)))


def test_an_old_disk_is_turned_away_once_another_node_has_its_places(elastic: Any) -> None:
    elastic.append("a")
    settle(elastic)
    old = elastic.hosts[0].node_id
    strike(elastic, "replace", 0)
    elastic.until(lambda: elastic.leader(0) and old in elastic.leads(0).node.state.map.removed)

    strike(elastic, "old-disk", 0)
    elastic.until(lambda: elastic.told("exit", f"host={elastic.hosts[4].name}"))

    assert elastic.told("exit", "RemovedNodeError")
    settle(elastic)
    assert elastic.hosts[0].node_name == "n1"
    assert elastic.append("a").result.version == 2


def test_a_controller_that_crashes_with_its_next_record_leaves_the_rest_to_another(elastic: Any) -> None:
    settle(elastic)
    controller = elastic.leads(0)
    strike(elastic, "controller-crash", 0, for_us=10_000_000)

    leaving = next(host for host in elastic.hosts if host is not controller)
    order(elastic, "node remove", {"node": leaving.node_id})
    elastic.until(lambda: not controller.up and elastic.leader(0))

    cluster_map = elastic.leads(0).node.state.map
    assert cluster_map.state(leaving.node_id) in (NodeState.ACTIVE, NodeState.LEAVING)


def test_elastic_seeds_have_the_shipped_controller_and_half_of_them_old_nodes() -> None:
    plans = [draw_plan(seed) for seed in range(FIRST_SEED, FIRST_SEED + 40)]

    kinds = {fault.kind for plan in plans for fault in plan.faults}
    assert kinds >= {*ELASTIC_KINDS, "upgrade"}
    assert not kinds & {"wipe", "membership", "duel", "move"}
    assert 10 <= sum(bool(plan.shape.old_level) for plan in plans) <= 30
    assert {plan.shape.late_nodes for plan in plans} == {0, 1, 2, 3, 4}


@pytest.mark.parametrize("seed", SEEDS, ids=SEEDS.get)
def test_promises_are_kept_and_all_settles(seed: int) -> None:
    assert not run_seed(seed).violations
