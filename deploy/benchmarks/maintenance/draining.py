"""The leadership transfer scenario of `replace.py`: it drains each node in turn during steady appends."""

import sys
import time

from programs import say
from stores.server_processes import run

from maintenance.catching_up import CONTEXT
from maintenance.group_changes import changes_logged_by
from maintenance.pauses import TimedLoad, acknowledged, pauses_ms
from maintenance.replacing import Sizes, wait_until, watch
from rewind.bench.plan import Target
from rewind_node.local.local_cluster import LocalCluster

BETWEEN_S = 1.0  # so that the leadership transfers of each node have a second of their own
COMMAND = (sys.executable, "-P", "-m", "rewind", "--servers")


def drain_in_turn(cluster: LocalCluster, sizes: Sizes) -> list[float]:
    """Drain and undrain each node, and return the write pause at each leadership transfer."""
    said = cluster.nodes[0].directory.with_name("operator.log")
    with TimedLoad(Target(cluster.servers, CONTEXT, None), sizes.rate, sizes.event_bytes) as load:
        watch(BETWEEN_S, load.check)
        began_s = time.monotonic()
        for node in cluster.nodes:
            say(f"rewind node drain {node.name}, and undrain")
            run([*COMMAND, cluster.servers, "node", "drain", node.name, "--wait"], said)
            watch(BETWEEN_S, load.check)
            run([*COMMAND, cluster.servers, "node", "undrain", node.name, "--wait"], said)
            wait_until(cluster, lambda status: not status["attention"], load.check)
        watch(BETWEEN_S, load.check)
        slices = load.end()
    leaders = changes_logged_by(cluster.nodes).between(began_s, time.monotonic()).leaders
    return pauses_ms(acknowledged(slices), [(each.partition, each.at_s) for each in leaders])
