"""Runs in which contexts have limits."""

import pytest
from simulator.faults import limits
from simulator.profiles import draw_plan
from simulator.run import run


@pytest.mark.parametrize("seed", [limits.SEEDS[3], limits.SEEDS[7], limits.SEEDS[1], limits.DELETION_SEEDS[0]])
def test_every_promise_holds_under_limits(seed):
    assert run(draw_plan(seed)).findings == ()
