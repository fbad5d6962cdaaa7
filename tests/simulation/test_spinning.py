"""The simulator reports a node that does turn after turn with nothing to do."""

from contextlib import nullcontext

import pytest
from planted.plant import Returns, changed
from simulator.findings import SPINS
from simulator.spinning import SECOND_US, Spinning

from rewind_node.core.node import Node


@pytest.mark.parametrize("is_always_due", [True, False])
def test_a_node_that_never_sleeps_is_reported_although_it_sends_heartbeats(bootstrapped, is_always_due):
    spinning = Spinning(bootstrapped)

    with changed(Returns(Node.deadline_us, 0)) if is_always_due else nullcontext():
        bootstrapped.run_while(lambda: not spinning.findings, bootstrapped.now_us + 2 * SECOND_US)

    assert [finding.kind for finding in spinning.findings] == [SPINS] * is_always_due
