"""Runs with disks that go back in time, and with damage on every replica. Each check finds a planted bug."""

from dataclasses import replace

import pytest
from planted.catalogue import PLANTS
from planted.hunt import hunt
from simulator.clients.workload import Workload
from simulator.faults import kinds, reverted_disks, scattered_damage
from simulator.findings import DISCARDED_TOO_SOON, FALSELY_WELL, LAST_COPY_LOST, NO_SERVICE
from simulator.network import CALM
from simulator.plan import Fault
from simulator.profiles import draw_plan
from simulator.run import run

from rewind_node.storage.base.layout import U64, log_table


@pytest.mark.parametrize("kind", [*reverted_disks.REVERT_FAULTS, scattered_damage.KIND])
def test_a_run_in_which_the_fault_strikes_is_clean(kind):
    reverts = [seed for seed in reverted_disks.SEEDS[:50] if reverted_disks.kind_of(seed) == kind]
    outcomes = (run(draw_plan(seed)) for seed in reverts or scattered_damage.SEEDS[:10])

    outcome = next(each for each in outcomes if each.findings or each.counts["cluster"].get(f"struck by {kind}"))

    assert not outcome.findings


def test_damage_that_nobody_reads_on_any_replica_is_repaired_before_the_logs_are_compared(monkeypatch):
    def flip_first_entries(it):
        for index, host in enumerate(it.hosts, 1):
            host.engine.flip(log_table(1), U64.pack(index), 0)

    monkeypatch.setitem(kinds._DOINGS, scattered_damage.KIND, flip_first_entries)
    monkeypatch.setattr(Workload, "audit", lambda _: None)
    plan = draw_plan(scattered_damage.SEEDS[0])
    appends = tuple(each for each in plan.operations if each.kind == "append" and not each.arguments.get("again"))
    damage = Fault(plan.shape.duration_us, scattered_damage.KIND, (0, 1, 2), 0, 0)

    assert not run(
        replace(plan, shape=replace(plan.shape, network=CALM), faults=(damage,), operations=appends)
    ).findings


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
