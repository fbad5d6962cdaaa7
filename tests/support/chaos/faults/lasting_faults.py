"""Faults that degrade a cluster without stopping it, for longer than `all is well` is allowed to be stale."""

import time
from random import Random

from chaos.faults.kinds import Capability, Course, Kind, World
from chaos.faults.moving_faults import expendable, replace_disk
from chaos.faults.network_faults import Cut, chain, hold, one_way
from chaos.nodes import ChaosNode

LASTING_S = (14, 18)
DOWN_S = 3.0


def _others(world: World, node: ChaosNode) -> list[str]:
    return [other.name for other in world.cluster.nodes if other is not node]


def cannot_dial(world: World, random: Random, seconds: float) -> Course:
    """Block a node's outgoing peer connections but not the incoming ones, as a firewall rule would."""
    (node,) = world.pick(random)
    world.note(f"{node.name} cannot dial other nodes")
    cuts: list[Cut] = [(other, world.links.undialled([node.name])) for other in _others(world, node)]
    yield from hold(world, cuts, seconds)
    world.note(f"{node.name} can dial again")


def fall_behind(world: World, random: Random, seconds: float) -> Course:
    """Kill a node, and restart it behind a link that delivers entries more slowly than clients append them."""
    (node,) = world.pick(random)
    world.note(f"{node.name} is killed, and will get its entries slowly")
    world.cluster.hold(node)
    yield DOWN_S
    world.cluster.release(node)
    yield from hold(world, [(node.name, world.links.throttled())], seconds)
    world.note(f"{node.name} gets its entries quickly again")


def refill_slowly(world: World, random: Random, seconds: float) -> Course:
    """Give a node an empty disk, and throttle the copying of its replicas at first."""
    node = expendable(world, random)
    if world.network is None:
        yield from replace_disk(world, node, 0)
        return
    rules = world.links.throttled()
    world.links.add(node.name, rules)
    until_s = time.monotonic() + seconds
    for pause_s in replace_disk(world, node, 0):
        if rules and time.monotonic() > until_s:
            world.links.take(node.name, rules)
            rules = []
        yield pause_s
    world.links.take(node.name, rules)


KINDS = (
    Kind("cannot dial out", "network", LASTING_S, cannot_dial, Capability.NAMESPACES),
    Kind("lasting one-way cut", "network", LASTING_S, one_way, Capability.NAMESPACES),
    Kind("lasting non-transitive cut", "network", LASTING_S, chain, Capability.NAMESPACES),
    Kind("far behind", "network", LASTING_S, fall_behind, Capability.NAMESPACES),
    Kind("disk lost, refilled slowly", "disk", LASTING_S, refill_slowly, Capability.MOVES),
)
