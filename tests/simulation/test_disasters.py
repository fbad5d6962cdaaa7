"""Backups, restores and recoveries under faults: a few seeds are clean."""

from collections import Counter

import pytest
from long_runs import long_only
from planted.plans.disaster_plans import PLANS
from simulator.disasters.plans import CIRCUMSTANCES, DISASTERS, FIRST_SEED, SPLIT_SEEDS
from simulator.plan import from_json
from simulator.profiles import draw_plan
from simulator.run import run

from rewind_node.tools.restore.splitting import Splitter


@pytest.mark.parametrize("seed", [FIRST_SEED + 1, FIRST_SEED + 3, *long_only(FIRST_SEED + 5)])
def test_every_invariant_holds_across_disasters(seed: int) -> None:
    outcome = run(draw_plan(seed))

    assert not outcome.findings, f"see its report with: python tests/support/simulate.py --seed {seed}"
    assert outcome.counts["cluster"]["recovery points"]


@pytest.mark.parametrize("disaster", ["lost-majority", "total-loss"])
def test_every_invariant_holds_across_a_disaster_on_shared_machines(disaster: str) -> None:
    plans = (draw_plan(seed) for seed in range(FIRST_SEED, FIRST_SEED + 200))
    plan = next(each for each in plans if each.shape.machines and disaster in {fault.kind for fault in each.faults})

    assert not run(plan).findings


@pytest.mark.parametrize("first", [FIRST_SEED, 2_000_001, SPLIT_SEEDS[0], 4_000_001])
def test_the_faults_of_a_plan_name_only_nodes_that_it_has(first: int) -> None:
    for plan in map(draw_plan, range(first, first + 40)):
        nodes = {node for fault in plan.faults if fault.kind.startswith("machine") for node in fault.nodes}

        assert nodes <= set(range(plan.shape.nodes + plan.shape.late_nodes))


def test_the_seeds_have_every_disaster_and_circumstance() -> None:
    kinds = Counter(fault.kind for seed in range(FIRST_SEED, FIRST_SEED + 50) for fault in draw_plan(seed).faults)

    assert kinds.keys() >= {*DISASTERS, *CIRCUMSTANCES}


def test_a_stored_plan_takes_the_same_course_through_all_generations() -> None:
    plan = PLANS["restore with clocks behind"]

    first, again = run(plan), run(from_json(plan.to_json()))

    assert first.counts["faults"]["total-loss"] == 1
    assert again.trace_hash == first.trace_hash


# Split clusters.

ORDINARY, WITH_DELETIONS = SPLIT_SEEDS[8], SPLIT_SEEDS[1]


@pytest.mark.parametrize("seed", [WITH_DELETIONS, *long_only(ORDINARY)])
def test_every_invariant_holds_in_a_split_cluster(seed: int) -> None:
    outcome = run(draw_plan(seed))

    assert not outcome.findings, f"see its report with: python tests/support/simulate.py --seed {seed}"
    assert outcome.counts["cluster"]["split clusters"]


@pytest.mark.tooling
def test_streams_in_the_wrong_child_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Splitter, "owner", lambda *_: 0)

    outcome = run(draw_plan(WITH_DELETIONS))

    assert outcome.counts["cluster"]["split clusters"]
    assert any("Traceback" not in finding.text for finding in outcome.findings)


@pytest.mark.long_only
def test_a_recovered_partition_makes_progress_although_its_majority_needs_a_slow_link() -> None:
    plan = draw_plan(3_820_011)
    assert [fault.kind for fault in plan.faults][-2:] == ["long-delayed-link", "node-stays-down"]

    assert not run(plan).findings


@pytest.mark.long_only
def test_a_node_of_a_recovered_cluster_is_distant_from_its_start_and_is_not_called_slow() -> None:
    plan = draw_plan(1_058_323)
    assert {"lost-majority", "distant-node"} <= {fault.kind for fault in plan.faults}

    assert not run(plan).findings


@pytest.mark.long_only
def test_the_only_survivor_hands_its_work_over_although_its_slow_disk_delays_the_copies() -> None:
    plan = draw_plan(1_058_331)
    assert {"lost-majority", "degraded-disk"} <= {fault.kind for fault in plan.faults}

    assert not run(plan).findings
