"""Runs in which nodes have the label `lead=no`."""

from simulator.profiles import NO_LEAD_SEEDS, draw_plan
from simulator.run import run

from rewind_cluster.planning import lead_label


def test_leaders_end_on_nodes_without_the_label_and_a_product_that_ignores_it_is_found(monkeypatch) -> None:
    plans = map(draw_plan, NO_LEAD_SEEDS[1])
    plan = next(each for each in plans if each.shape.nodes == 3 and len(each.shape.no_lead) == 2)

    findings = run(plan).findings
    monkeypatch.setattr(lead_label, "NO_LEAD", {"lead": "never"})

    assert not findings
    assert "has the label lead=no, and leads" in str(run(plan).findings)
