"""Bugs that few drawn plans show are found by plans that are made for them."""

import pytest
from planted.catalogue import PLANTS
from planted.hunt import hunt
from planted.plans import order_plans
from planted.plans.made_plans import SHOWN_BY

pytestmark = pytest.mark.xdist_group(__name__)  # Bugs share plans, and a worker runs each without a bug only once.

# `test_planted_order.py` has the bugs of the one order.
BUGS = [(name, plan) for name, plan in SHOWN_BY.items() if name not in order_plans.SHOWN_BY]


@pytest.mark.parametrize(("name", "plan"), BUGS)
def test_a_planted_bug_is_found_and_its_plan_is_clean_without_it(name: str, plan: str) -> None:
    catch = hunt(PLANTS[name], seeds_max=0)

    assert str(catch.seed).startswith(plan), catch
    assert catch.clean
