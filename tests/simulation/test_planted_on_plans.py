"""The plans that are made for planted bugs are clean without them. `tox -e planted` runs them with the bugs."""

import pytest
from planted.plans.made_plans import PLANS, SHOWN_BY
from simulator.run import run

NAMES = sorted(set(SHOWN_BY.values()))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.tooling
def test_a_plan_is_clean_without_its_bug(name: str) -> None:
    assert not run(PLANS[name]).findings
