"""Clock faults, and client faults: paused, disconnected, killed."""

from random import Random

from chaos.clocks import RIGHT
from chaos.faults.kinds import Capability, Course, Kind, World

DAY_S = 86_400
FAST = 3 * RIGHT


def jump(world: World, random: Random, seconds: float) -> Course:
    """Set a node's wall clock a day ahead or back, and right again."""
    (node,) = world.pick(random)
    assert node.clock is not None
    ahead_s = random.choice((-DAY_S, DAY_S))
    world.note(f"the wall clock of {node.name} jumps by {ahead_s // DAY_S:+} day")
    world.wall_changed = True
    world.wall_jumped |= ahead_s > 0
    node.clock.set_wall(ahead_s)
    yield seconds
    node.clock.set_wall(0)
    world.note(f"the wall clock of {node.name} is right again")


def speed_up_clock(world: World, random: Random, seconds: float) -> Course:
    """Run a node's monotonic clock at three times its speed."""
    (node,) = world.pick(random)
    assert node.clock is not None
    world.steady = False
    world.note(f"the monotonic clock of {node.name} goes three times too fast")
    node.clock.set_speed(FAST)
    yield seconds
    node.clock.set_speed(RIGHT)
    world.note(f"the monotonic clock of {node.name} goes right again")


def pause(world: World, random: Random, seconds: float) -> Course:
    """Stop a client process with SIGSTOP, then resume it."""
    client = random.choice(world.fleet.clients)
    world.note(f"SIGSTOP to client {client.name}")
    world.fleet.pause(client)
    yield seconds
    world.fleet.resume(client)
    world.note(f"SIGCONT to client {client.name}")


def cut_off(world: World, random: Random, seconds: float) -> Course:
    """Disconnect a client process from all nodes, in one direction or both."""
    client = random.choice(world.fleet.clients)
    nodes = [node.name for node in world.cluster.nodes]
    world.note(f"client {client.name} cut off")
    cuts = [(client.name, world.links.dropped(nodes))]
    if random.random() < 0.7:
        cuts += [(node, world.links.dropped([client.name])) for node in nodes]
    for machine, rules in cuts:
        world.links.add(machine, rules)
    yield seconds
    for machine, rules in cuts:
        world.links.take(machine, rules)
    world.note(f"client {client.name} reaches the nodes again")


def replace(world: World, random: Random, seconds: float) -> Course:
    """Kill a client process; another takes its place, with the same checkpoints."""
    client = random.choice(world.fleet.clients)
    world.note(f"kill -9 of client {client.name}")
    world.fleet.hold(client)
    yield seconds
    world.fleet.release(client)
    world.note(f"another process takes the place of client {client.name}")


KINDS = (
    Kind("wall clock jumps", "clock", (3, 8), jump, Capability.SHIM),
    Kind("clock three times too fast", "clock", (3, 8), speed_up_clock, Capability.SHIM),
    Kind("client paused", "client", (2, 8), pause),
    Kind("client cut off", "client", (2, 8), cut_off, Capability.NAMESPACES),
    Kind("client killed", "client", (0.1, 2), replace),
)
