"""Small simulated worlds."""

import pytest
from node_cores.small_world import Bystander, SmallWorld


@pytest.fixture
def make_world() -> type[SmallWorld]:
    """Return the class of small worlds."""
    return SmallWorld


@pytest.fixture
def world() -> SmallWorld:
    """Return a small world in which nothing has been started."""
    return SmallWorld()


@pytest.fixture
def bootstrapped() -> SmallWorld:
    """Return a small world with a cluster that serves."""
    return SmallWorld(keep_trace=True).bootstrap()


@pytest.fixture
def bystanders(world: SmallWorld) -> list[Bystander]:
    """Return three hosts without nodes, numbered from 10 on."""
    return [Bystander(world, 10 + number) for number in range(3)]
