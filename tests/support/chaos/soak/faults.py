"""The soak's faults: some of the harness's, but longer, one at a time, and each followed by `all is well`."""

from collections.abc import Callable
from functools import partial
from random import Random

from chaos.faults.kinds import Course, Fault, Kind
from chaos.faults.moving_faults import wait_until
from chaos.faults.network_faults import hold
from chaos.named import APPLICATION
from chaos.plan import ALL_KINDS, draw
from chaos.soak.deployment import Deployment
from chaos.soak.outages import restart_postgresql, stop_mail_service

NAMES = (
    "kill -9 of one",
    "kill -9 of a majority",
    "SIGSTOP",
    "SIGTERM",
    "restart loop",
    "disk lost",
    "node added, one removed",
    "client paused",
    "client killed",
)
MAIL_OUTAGE = "mail service down"
POLL_S = 0.1
START_S = 5.0  # A restarted program connects, and the status notices a restarted node, before the next fault.
FAULT_MAX_S = 45.0  # This outlasts leases, the timeouts of calls, and the heartbeats of connections.
FAULT_MAX_SHARE = 0.03  # of the time for all faults, so that a short run has several


def draw_faults(seed: int, seconds: float) -> list[Fault]:
    """Return more faults than fit into `seconds`, the first a mail outage. They share one area, so none overlap."""
    known = {kind.name: kind.course for kind in ALL_KINDS}
    courses = {name: known[name] for name in NAMES} | {
        MAIL_OUTAGE: stop_mail_service,
        "PostgreSQL restarted": restart_postgresql,
        "cut in both directions": partial(_cut, is_mutual=True),
        "cut in one direction": partial(_cut, is_mutual=False),
        "20 % loss": _lose_packets,
        "addresses swapped": _swap_addresses,
    }
    longest_s = min(FAULT_MAX_S, seconds * FAULT_MAX_SHARE)
    kinds = {name: Kind(name, "soak", (0.5, longest_s), partial(_then_recover, each)) for name, each in courses.items()}
    return [Fault(0, kinds[MAIL_OUTAGE], 0, longest_s, f"fault/{seed}/0"), *draw(seed, seconds, [*kinds.values()])]


def _then_recover(course: Callable[..., Course], world: Deployment, random: Random, seconds: float) -> Course:
    yield from course(world, random, seconds)
    yield max(seconds / 2, START_S)
    yield from wait_until(world, "the return to `all is well`", lambda it: "" if it["well"] else str(it["attention"]))


def _cut(world: Deployment, random: Random, seconds: float, *, is_mutual: bool) -> Course:
    """Cut any node off from one other node, from all, or from the applications too."""
    node, *others = (each.name for each in random.sample(world.cluster.alive, len(world.cluster.alive)))
    others = random.choice((others[:1], others, [*others, APPLICATION]))
    incoming = [(node, world.links.dropped(others))]
    outgoing = [(other, world.links.dropped([node])) for other in others if other != APPLICATION]
    cuts = incoming + outgoing if is_mutual else random.choice((incoming, outgoing))
    world.note(f"{node} is cut off from {', '.join(others)}, by rules on {', '.join(name for name, _ in cuts)}")
    yield from hold(world, cuts, seconds)


def _lose_packets(world: Deployment, random: Random, seconds: float) -> Course:
    names = [node.name for node in world.cluster.alive]
    hit = random.choice(([random.choice(names)], names))
    world.note(f"every fifth packet to {', '.join(hit)} is lost")
    yield from hold(world, [(name, world.links.lost([*names, APPLICATION])) for name in hit], seconds)


def _swap_addresses(world: Deployment, random: Random, seconds: float) -> Course:
    """Restart two nodes with other addresses: each other's, or the first one's and a new one. The names lag behind."""
    network, nodes = world.links, world.pick(random, 2)
    first, second = (node.name for node in nodes)
    unused = sorted({network.numbered(number) for number in range(1, 10)} - set(network.addresses.values()))
    for node in nodes:
        world.cluster.hold(node)
    while any(node.running for node in nodes):
        yield POLL_S
    network.move({second: network.address(first), first: random.choice((network.address(second), unused[0]))})
    world.note(f"{first} restarts at {network.address(first)}, and {second} at its former address")
    for node in nodes:
        world.cluster.release(node)
    yield START_S + seconds / 2
    network.publish()
    world.note("the names are right again")
