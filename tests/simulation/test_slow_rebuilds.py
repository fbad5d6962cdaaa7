"""The simulator's pause before each rebuild."""

from simulator.slow_rebuilds import SlowRebuilds


def test_a_rebuild_that_began_before_the_run_ends_within_it(bootstrapped):
    """That happens while an operator brings a cluster back after a disaster."""
    world = bootstrapped
    host = next(each for each in world.hosts if each is not world.leads(1))
    replica, rebuilds = world.replica(host, 1), SlowRebuilds(world, 1)
    host.node.replicas.rebuilds.add(replica)

    with rebuilds.applied():
        world.until(lambda: not replica.is_rebuilding)

    assert not rebuilds.findings
