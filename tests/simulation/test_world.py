"""The world: one queue of events, one course for each seed."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from consensus.membership_steps import learners
from simulator.faults.kinds import apply, draw_faults, heal_all
from simulator.randomness import source

from rewind_cluster.names import CONTROL

SUPPORT = Path(__file__).parents[1] / "support"
PROGRAM = """
from simulator.profiles import campaign_plan
from simulator.run import run
print(run(campaign_plan({seed})).trace_hash)
"""


def eventful(world: Any) -> str:
    """Let a world go through faults and appends, and return the hash of its trace."""
    world.bootstrap()
    for fault in draw_faults(source(world.seed, "faults"), world.shape):
        world.at(world.now_us + fault.at_us, apply, world, fault)
    for number in range(40):
        world.at(world.now_us + number * 250_000, world.begin, str(number % 7))
    world.wait(12_000_000)
    heal_all(world)
    world.wait(1_000_000)
    return str(world.trace_hash())


def test_a_cluster_bootstraps_and_takes_appends(bootstrapped: Any) -> None:
    results = [bootstrapped.append(stream).result for stream in ("a", "b", "a")]

    assert [result.version for result in results] == [1, 1, 2]
    assert {host.node.state.cluster_id for host in bootstrapped.hosts} == {bootstrapped.bootstrap_record.cluster_id}


def test_a_seed_takes_the_same_course_again(make_world: Any) -> None:
    assert eventful(make_world(3)) == eventful(make_world(3))


def test_two_seeds_take_different_courses(make_world: Any) -> None:
    assert eventful(make_world(3)) != eventful(make_world(4))


def test_keeping_the_trace_does_not_change_its_hash(make_world: Any) -> None:
    silent, reported = make_world(5, keep_trace=False), make_world(5)

    assert eventful(silent) == eventful(reported)
    assert (silent.trace_lines == [], reported.trace_lines == []) == (True, False)


@pytest.mark.tooling
def test_a_seed_takes_the_same_course_in_every_process() -> None:
    def hash_of_run(hash_seed: int) -> str:
        environment = os.environ | {"PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": str(SUPPORT)}
        command = [sys.executable, "-c", PROGRAM.format(seed=100_001)]
        return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout

    assert hash_of_run(1) == hash_of_run(2)


@pytest.mark.slow
def test_a_seed_takes_the_same_course_without_the_native_module() -> None:
    def hash_of_run(first_line: str) -> str:
        command = [sys.executable, "-c", first_line + PROGRAM.format(seed=10_001)]
        environment = os.environ | {"PYTHONPATH": str(SUPPORT)}
        return subprocess.run(command, env=environment, check=True, capture_output=True, text=True).stdout

    assert hash_of_run("") == hash_of_run("import sys; sys.modules['rewind_cluster.fast._fast'] = None")


def test_sources_of_different_names_or_seeds_are_different() -> None:
    drawn = [source(seed, name).random() for seed, name in ((1, "a"), (1, "b"), (2, "a"), (1, "a"))]

    assert len(set(drawn)) == 3
    assert drawn[0] == drawn[3]


def test_events_happen_in_the_order_of_their_times_and_numbers(world: Any) -> None:
    seen: list[tuple[int, str]] = []
    for at_us, name in ((20, "c"), (10, "a"), (10, "b"), (30, "d")):
        world.at(at_us, lambda name: seen.append((world.now_us, name)), name)

    world.run_until(25)

    assert seen == [(10, "a"), (10, "b"), (20, "c")]
    assert world.now_us == 25


def test_what_is_planned_for_the_past_happens_now(world: Any) -> None:
    seen: list[int] = []
    world.run_until(100)

    world.at(50, lambda: seen.append(world.now_us))
    world.run_until(200)

    assert seen == [100]


def test_time_passes_while_a_condition_holds_and_no_longer_than_allowed(world: Any) -> None:
    assert world.run_while(lambda: world.now_us < 55_000, 1_000_000)
    assert 55_000 <= world.now_us < 100_000
    assert not world.run_while(lambda: True, 200_000)
    assert world.now_us == 200_000


def test_a_late_node_joins_as_a_learner_of_partition_0_alone(make_world: Any) -> None:
    world = make_world(late_nodes=1).bootstrap()
    late = world.hosts[3]

    world.until(lambda: late.node is not None and late.node.state.control is not None)

    assert list(late.node.state.replicas) == [CONTROL]
    world.until(lambda: world.replica(late, CONTROL).applied == world.replica(world.leads(CONTROL), CONTROL).applied)
    assert world.replica(late, CONTROL).raft.replica in learners(world.replica(late, CONTROL).raft.membership)


def test_five_nodes_bootstrap_with_three_replicas_of_each_partition(make_world: Any) -> None:
    world = make_world(nodes=5, partitions=4).bootstrap()

    assert [len(host.node.state.replicas) - 1 for host in world.hosts].count(0) == 0
    assert sum(len(host.node.state.replicas) - 1 for host in world.hosts) == 12
