"""Runs with disks that go back in time, and with damage on every replica. Each check finds a planted bug."""

from dataclasses import replace

import pytest
from histories.gone_before import Held
from planted.catalogue import PLANTS
from planted.hunt import hunt
from simulator.clients.workload import Workload
from simulator.faults import kinds, reverted_disks, scattered_damage
from simulator.faults.cache_misses import with_misses
from simulator.findings import DISCARDED_TOO_SOON, FALSELY_WELL, LAST_COPY_LOST, NO_SERVICE
from simulator.lost_events import is_comparable
from simulator.network import CALM
from simulator.plan import Fault
from simulator.profiles import campaign_plan, draw_plan
from simulator.run import run

from rewind_node.storage.base.layout import U64, log_table


@pytest.mark.parametrize("kind", [*reverted_disks.REVERT_FAULTS, scattered_damage.KIND])
def test_a_run_in_which_the_fault_strikes_is_clean(kind):
    reverts = [seed for seed in reverted_disks.SEEDS[:50] if reverted_disks.kind_of(seed) == kind]
    outcomes = (run(draw_plan(seed)) for seed in reverts or scattered_damage.SEEDS[:10])

    outcome = next(each for each in outcomes if each.findings or each.counts["cluster"].get(f"struck by {kind}"))

    assert not outcome.findings


def test_a_newer_disk_is_kept_if_the_second_history_has_compacted_all_of_the_same_term():
    outcome = run(campaign_plan(700_345))

    assert not outcome.findings
    assert outcome.counts["cluster"]["diverged replicas"]


@pytest.mark.parametrize("seed", [784_264, 784_354])
def test_the_deletions_of_a_second_history_spare_a_last_copy_that_a_gap_has_joined_to_it(seed):
    outcome = run(with_misses(draw_plan(seed)))

    assert not outcome.findings
    assert outcome.counts["cluster"]["diverged replicas"]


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
        ("diverged log repaired", LAST_COPY_LOST),
        ("lost events not reported", FALSELY_WELL),
        ("discarded without a majority", DISCARDED_TOO_SOON),
        ("corrupt replica serves no repair", NO_SERVICE),
    ],
)
@pytest.mark.tooling
def test_a_planted_bug_is_found(name, finding):
    catch = hunt(PLANTS[name], seeds_max=0)

    assert catch.good, catch
    assert finding in catch.kinds


@pytest.mark.parametrize(("word", "is_found"), [(b"brought-back", False), (b"on-both", True), (b"written-later", True)])
def test_a_swapped_disk_is_excused_only_for_the_data_that_it_has_brought_back(word, is_found):
    held = Held(b"brought-back on-both written-later", [(b"on-both", b"brought-back on-both")])

    assert (word in held) == is_found


@pytest.mark.parametrize(("removed", "needs_error"), [(4, True), (5, False), (6, False), (7, True)])
def test_a_reader_of_lost_events_is_excused_only_by_a_removal_where_it_has_stopped(removed, needs_error):
    assert is_comparable(last_lost=5, received=[4, 5, 7], removed=[removed]) == needs_error
