"""The simulator's checks find consumers that hand out old copies, and reasons that outlive their events."""

from dataclasses import replace

from histories.gone_before import NOT_GONE
from simulator.deletions.plans import FIRST_SEED, STALL_MS
from simulator.findings import OUTDATED_COPY
from simulator.network import CALM
from simulator.plan import Operation, Plan
from simulator.profiles import draw_plan
from simulator.run import run

from rewind.core import feed
from rewind.core.copies import read
from rewind_node.partition.groups.parked_reasons import ParkedReasons

PACE = {"work_ms": 0, "open_ms": 30_000, "rest_ms": 0, "skip_expired": False}


def plan_with(seed: int, *consumers: tuple[str, dict[str, object]]) -> Plan:
    """Return a plan without faults, in which events are erased after consumers have received them."""
    erasure = {"stream": "cart-1", "tombstone": "$erased", "back": None, "force": True, "expected": "any"}
    scheduled = [
        (900_000, "write", {"streams": {"cart-1": 3}, "expected": "any"}),
        *((1_000_000, kind, PACE | arguments) for kind, arguments in consumers),
        (2_600_000, "remove", erasure),
    ]
    shape = replace(draw_plan(FIRST_SEED).shape, late_nodes=0, partitions=1, network=CALM, duration_us=2_800_000)
    operations = (Operation(number, at_us, 0, *rest) for number, (at_us, *rest) in enumerate(scheduled, 1))
    return Plan(seed, shape, (), tuple(operations))


def test_the_checks_find_each_kind_of_consumer_whose_leases_never_end(monkeypatch):
    reader = {"stall_ms": STALL_MS, "ordered": False, "stream": "", "types": None, "window_bytes": 0}
    plan = plan_with(
        1,
        ("follow", reader | {"after": "oldest"}),
        ("scan", reader | {"after": "start", "limit": 15}),
        ("join", {"stall_ms": STALL_MS, "group": "billing", "window": 4, "failures": 0}),
    )
    assert not run(plan).findings

    for module in (feed, read):
        monkeypatch.setattr(module, "COPY_AGE_MAX_US", 1 << 40)
    found = str([each for each in run(plan).findings if each.kind == OUTDATED_COPY])

    assert [name for name in ("operation 2", "operation 3", "group billing") if name not in found] == []


def test_the_search_for_deleted_data_finds_a_reason_that_quotes_it(monkeypatch):
    plan = plan_with(4, ("join", {"group": "billing", "window": 4, "failures": 1}))
    assert not run(plan).findings

    monkeypatch.setattr(ParkedReasons, "removals", lambda _: ())

    assert NOT_GONE in {each.kind for each in run(plan).findings}
