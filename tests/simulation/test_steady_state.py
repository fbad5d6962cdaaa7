"""The steady state is the normal way of replication in simulated runs too, so their checks and faults apply to it."""

from collections import Counter

import pytest
from simulator import short_runs
from simulator.profiles import draw_plan
from simulator.run import run

from rewind_node.core.steady import SteadyReplicas


def steady_counts(seeds, monkeypatch):
    """Run seeds. Count the events, those logged in the steady state, and the followers that left it within a turn."""
    metrics, counts, flush = {}, Counter(), SteadyReplicas.flush

    def counting_flush(steady):
        state = steady._state
        metrics[id(state.metrics)] = state.metrics
        counts["left"] += len(state.steady_followers.keys() & state.touched.keys())
        return flush(steady)

    monkeypatch.setattr(SteadyReplicas, "flush", counting_flush)
    assert [finding for seed in seeds for finding in run(draw_plan(seed)).findings] == []
    counts["events"] = sum(each.events_appended for each in metrics.values())
    counts["steady"] = sum(each.steady_events for each in metrics.values())
    return counts


def test_at_least_half_of_the_events_are_logged_in_the_steady_state_and_replicas_leave_it_within_turns(monkeypatch):
    counts = steady_counts(range(1, 4), monkeypatch)

    assert 2 * counts["steady"] >= counts["events"] > 0
    assert counts["left"]


@pytest.mark.parametrize("seed", [short_runs.FIRST_SEED, 2_000_001, 4_000_001], ids=["short", "deletions", "tags"])
def test_the_other_kinds_of_runs_are_mostly_steady_too(seed, monkeypatch):
    counts = steady_counts([seed], monkeypatch)

    assert 2 * counts["steady"] >= counts["events"] > 0
