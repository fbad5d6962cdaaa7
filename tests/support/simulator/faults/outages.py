"""Outages: faults that last longer than a node may take to notice them, so that `simulator.health` can judge it.

Most other faults end within a few seconds, too soon to distinguish a late report from a wrong one.
"""

from collections.abc import Callable, Mapping
from random import Random

from simulator.faults import elastic, fault_actions
from simulator.faults.fault_actions import ActiveFault
from simulator.health import DELAY_US
from simulator.plan import Fault, Shape

OUTAGE_US = DELAY_US + 750_000  # the margin covers a few samples of the health check
FIRST_US = 1_500_000  # by then the cluster has bootstrapped and reports that all is well
RESTART_US = (50_000, 500_000)
BEHIND_US = 1_500_000  # how long a node is down before it returns with a slow disk
SLOWNESS = (150, 400)  # commits take about half a second: the node answers, but hardly catches up


def draw_outage(random: Random, shape: Shape) -> Fault:
    """Return an outage that ends before the run's faults do."""
    (kind,) = random.choices(list(OUTAGES), [weight for weight, _ in OUTAGES.values()])
    at_us = random.randint(FIRST_US, max(FIRST_US, shape.duration_us - OUTAGE_US))
    return Fault(at_us, kind, tuple(random.sample(range(shape.nodes), 2)), OUTAGE_US, random.getrandbits(32))


def block_dialling(it: ActiveFault) -> None:
    """Keep a node from dialling one or all others, or from being dialled, as a firewall or a wrong key does."""
    network = it.world.network
    others = [it.hosts[1]] if it.random.random() < 0.3 else [host for host in it.world.hosts if host is not it.host]
    pairs = [(it.host, other) if it.fault.kind == "no-dial-out" else (other, it.host) for other in others]
    for pair in pairs:
        network.block(*pair)

    def unblock() -> None:
        for pair in pairs:
            network.unblock(*pair)

    it.finally_(unblock)


def new_disk(it: ActiveFault) -> None:
    """Restart a node at once with an empty disk, which may be slow to fill."""
    engine = it.host.engine
    elastic.replace_disk(it, down_us=it.random.randint(*RESTART_US))
    if it.host.engine is not engine and it.random.random() < 0.5:
        fault_actions.slow_disk(it)


def fall_behind(it: ActiveFault) -> None:
    """Crash a node, and let it return with a very slow disk."""
    host, engine = it.host, it.host.engine
    host.crash()
    host.stay_down(BEHIND_US)
    engine.slowness = it.random.randint(*SLOWNESS)

    def undo() -> None:
        engine.slowness = 1

    it.finally_(undo)


# By kind: how often it is drawn, and what it does.
OUTAGES: Mapping[str, tuple[float, Callable[[ActiveFault], None]]] = {
    "no-dial-out": (3, block_dialling),
    "no-dial-in": (2, block_dialling),
    "long-cut-one-way": (2, fault_actions.cut_one_way),
    "long-cut-off": (1, fault_actions.cut_off),
    "long-crash": (1, fault_actions.crash),
    "long-pause": (1, fault_actions.pause),
    "long-stuck-disk": (1, fault_actions.stuck_disk),
    "long-full-disk": (1, fault_actions.full_disk),
    "new-disk": (2, new_disk),
    "far-behind": (2, fall_behind),
}
