"""Whole clusters among faults, a seed each: every promise is kept, and the cluster comes back."""

import pytest
from simulator.campaign import run_seed

SEEDS = 200
SEEDS_PER_TEST = 2
FIRSTS = range(1, SEEDS + 1, SEEDS_PER_TEST)


@pytest.mark.parametrize("first", FIRSTS)
def test_every_promise_is_kept_and_the_cluster_comes_back(first: int) -> None:
    results = [run_seed(seed) for seed in range(first, first + SEEDS_PER_TEST)]

    failed = [f"seed {result.seed} ({result.flavour}): {result.violations}" for result in results if result.violations]
    assert not failed, "\n".join([*failed, "tell its story with: python tests/support/simulate.py --seed N"])
