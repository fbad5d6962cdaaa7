"""Runs with disks that go back in time, and with damage on every replica. Each check finds a planted bug."""

import pytest
from planted.catalogue import PLANTS
from planted.hunt import hunt
from simulator.faults import reverted_disks, scattered_damage
from simulator.findings import DISCARDED_TOO_SOON, FALSELY_WELL, LAST_COPY_LOST, NO_SERVICE
from simulator.profiles import draw_plan
from simulator.run import run


@pytest.mark.parametrize("kind", [*reverted_disks.REVERT_FAULTS, scattered_damage.KIND])
def test_a_run_in_which_the_fault_strikes_is_clean(kind):
    reverts = [seed for seed in reverted_disks.SEEDS[:50] if reverted_disks.kind_of(seed) == kind]
    outcomes = (run(draw_plan(seed)) for seed in reverts or scattered_damage.SEEDS[:10])

    outcome = next(each for each in outcomes if each.findings or each.counts["cluster"].get(f"struck by {kind}"))

    assert not outcome.findings


@pytest.mark.parametrize(
    ("name", "finding"),
    [
        ("discarded without a majority", DISCARDED_TOO_SOON),
        ("diverged log repaired", LAST_COPY_LOST),
        ("lost events not reported", FALSELY_WELL),
        ("corrupt replica serves no repair", NO_SERVICE),
    ],
)
def test_a_planted_bug_is_found(name, finding):
    catch = hunt(PLANTS[name], seeds_max=0)

    assert catch.good, catch
    assert finding in catch.kinds
