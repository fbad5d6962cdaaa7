"""Runs on slow disks, and the power cuts that are aimed at their syncs."""

import pytest
from histories.violations import Kind
from planted.durability import EARLIER_SYNC
from planted.hunt import hunt
from planted.plans.made_plans import power_cuts_during_syncs
from simulator import short_runs
from simulator.faults.slow_syncs import KIND
from simulator.profiles import campaign_plan
from simulator.run import run


def test_power_cuts_of_all_nodes_during_their_syncs_lose_nothing_that_was_acknowledged():
    outcome = run(power_cuts_during_syncs())

    assert outcome.findings == ()
    assert outcome.counts["cluster"][f"struck by {KIND}"]


@pytest.mark.tooling
def test_the_checker_of_histories_alone_finds_an_acknowledgement_by_an_earlier_sync():
    catch = hunt(EARLIER_SYNC, seeds_max=0)

    assert catch.good, catch
    assert Kind.LOST_ACKNOWLEDGEMENT in catch.kinds


@pytest.mark.tooling
def test_a_part_of_a_campaign_has_slow_disks_and_aimed_power_cuts():
    plans = [campaign_plan(seed) for seed in range(short_runs.FIRST_SEED, short_runs.FIRST_SEED + 100)]

    assert 10 < sum(plan.shape.slow_syncs for plan in plans) < 40
    assert any(fault.kind == KIND for plan in plans for fault in plan.faults)
