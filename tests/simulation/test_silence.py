"""Connections that stay open and pass nothing are noticed, and the checkers find it if they are not."""

from dataclasses import replace

import pytest
from planted.catalogue import PLANTS
from planted.plant import planted
from simulator.faults import silence
from simulator.findings import FALSELY_WELL, SILENCE_UNNOTICED
from simulator.network import CALM
from simulator.plan import Fault, Operation, Plan
from simulator.profiles import draw_plan
from simulator.run import run
from simulator.verdict import Verdict


def plan_with(kind, at_us):
    """Return a plan with one large append to a calm cluster, and one fault."""
    shape = replace(draw_plan(silence.SEEDS[0]).shape, network=CALM, large=False, clients=1, late_nodes=0)
    arguments = {"context": "default", "parts": [["s", 1, "any"]], "again": 0, "padding_bytes": 900, "timeout_ms": 8000}
    append = Operation(1, 3_500_000, 0, "append", arguments)
    return Plan(silence.SEEDS[0], shape, (Fault(at_us, kind, (0, 1, 2), 0, 1),), (append,))


@pytest.mark.parametrize("seed", silence.SEEDS[:4])
def test_every_promise_holds_among_silent_connections(seed):
    assert run(draw_plan(seed)).findings == ()


@pytest.mark.parametrize(
    ("bug", "kind", "at_us", "target", "finding"),
    [
        ("idle bulk link kept", silence.IDLE, 4_500_000, silence.BULK, SILENCE_UNNOTICED),
        ("stalled bulk link kept", silence.IN_APPEND, 3_000_000, silence.BULK, SILENCE_UNNOTICED),
        ("stalled partition in sync", silence.IN_APPEND, 3_000_000, silence.BULK, FALSELY_WELL),
        ("probe taken for an answer", silence.ONE_WAY, 4_500_000, silence.CLIENT, SILENCE_UNNOTICED),
    ],
)
def test_a_planted_bug_is_found_and_its_plan_is_clean_without_it(bug, kind, at_us, target, finding, monkeypatch):
    monkeypatch.setattr(silence, "TARGETS", [(target,)])
    monkeypatch.setattr(silence, "LOSSES", [3 if finding == FALSELY_WELL else 1])
    monkeypatch.setattr(silence, "NOTICED_US", 20_000_000 if finding == FALSELY_WELL else 8_000_000)
    plan = plan_with(kind, at_us)
    assert run(plan).findings == ()

    monkeypatch.setattr(Verdict, "reach", lambda _: None)
    with planted(PLANTS[bug]):
        assert finding in {each.kind for each in run(plan).findings}
