"""A further client floods all nodes with reads, and is killed while their queues are full."""

import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from random import Random
from signal import SIGSTOP

from chaos.faults.kinds import Course, Kind, World
from rewind_node.tools.local.parent_death import dying_with_this_process

FLOODER = Path(__file__).parents[1] / "flooder.py"
POLL_S = 0.1
GROWTH_BYTES_MAX = 256 << 20  # The receive limit allows half of it for small reads, and answers may pile up as well.


def flood(mode: str, world: World, random: Random, seconds: float) -> Course:
    """Flood the nodes, perhaps pause the client half way, and kill it. No node's memory may grow without bound."""
    nodes = list(world.cluster.alive)
    before = {node.name: node.memory_bytes for node in nodes}
    machine = world.network.command(world.fleet.clients[0].name) if world.network else []
    command = [*machine, sys.executable, "-P", str(FLOODER), mode, *(f"{node.host}:{node.port}" for node in nodes)]
    end_s, is_paused = time.monotonic() + seconds, random.random() < 0.5
    with subprocess.Popen(dying_with_this_process(command), stderr=subprocess.DEVNULL) as process:
        try:
            world.note(f"a {mode} client floods the nodes" + ", and will be paused" * is_paused)
            while (left_s := end_s - time.monotonic()) > 0:
                if is_paused and left_s < seconds / 2:
                    process.send_signal(SIGSTOP)
                for node in nodes:
                    if 0 < before[node.name] < node.memory_bytes - GROWTH_BYTES_MAX:
                        world.cluster.breakdowns.append(f"{node.name} has {node.memory_bytes >> 20} MiB in a flood")
                        before[node.name] = 0
                yield POLL_S
        finally:
            process.kill()
    world.note("kill -9 of the flooding client")


KINDS = (
    Kind("client floods", "flood", (2, 8), partial(flood, "reading")),
    Kind("client floods without reading", "flood", (2, 8), partial(flood, "deaf")),
)
