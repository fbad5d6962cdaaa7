"""Faults in a node's environment: its log reader exits or stops, or connections exhaust its file descriptors.

The log stays unread until the node restarts, because a node must tolerate that. Gaps in the log file are then expected.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from signal import SIGSTOP

from chaos.faults.kinds import Course, Kind, World
from chaos.nodes import DESCRIPTORS, ChaosNode
from rewind_node.network.descriptor_reserve import FREE_MIN, RESERVE_SHARE
from rewind_node.tools.local.parent_death import dying_with_this_process

POLL_S = 0.1
REPORT_S = 10.0  # for a node to report that it refuses clients; it takes a second if nothing else is wrong
CROWD = """
import socket, sys, time
crowd = []
while True:
    try:
        crowd.append(socket.create_connection((sys.argv[1], int(sys.argv[2]))))
        crowd[-1].recv(1)
    except OSError:
        time.sleep(0.1)
"""  # waits for the node's greeting, so that connections are accepted one at a time, and for a node that is starting
EXHAUSTED = DESCRIPTORS - DESCRIPTORS // RESERVE_SHARE - FREE_MIN  # with more open ones, a node must refuse clients


def end_reader(world: World, random: Random, seconds: float) -> Course:
    """Kill a node's log reader, as when journald or a container's log driver exits."""
    (node,) = world.pick(random)
    if node.reader is not None:
        node.unread = True
        node.reader.kill()
    world.note(f"the log reader of {node.name} has exited")
    yield seconds


def stop_reader(world: World, random: Random, seconds: float) -> Course:
    """Stop a node's log reader, and fill the pipe between them."""
    (node,) = world.pick(random)
    if node.reader is not None and node.running:
        node.unread = True
        node.reader.send_signal(SIGSTOP)
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended just now
            _fill(Path(f"/proc/{node.pid}/fd/2"))
    world.note(f"the log reader of {node.name} has stopped")
    yield seconds


def _fill(pipe: Path) -> None:
    """Fill a pipe through a new descriptor, so that the node's own one stays blocking."""
    descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
    try:
        with suppress(BlockingIOError, BrokenPipeError):  # it is full, or its reader has ended before
            while True:
                os.write(descriptor, b"\n")
    finally:
        os.close(descriptor)


@contextmanager
def crowded(world: World, node: ChaosNode) -> Iterator[None]:
    """Open connections to a node, from a client's machine, until it accepts no more, and hold them."""
    machine = world.network.command(world.fleet.clients[0].name) if world.network else []
    command = [*machine, sys.executable, "-c", CROWD, node.host, str(node.port)]
    with subprocess.Popen(dying_with_this_process(command), stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def crowd(world: World, random: Random, seconds: float) -> Course:
    """Exhaust a node's file descriptors with connections. The node must report that and keep running."""
    (node,) = world.pick(random)
    pid = node.pid
    begun_s = grown_s = time.monotonic()
    most_open = 0
    with crowded(world, node):
        world.note(f"a crowd takes the file descriptors of {node.name}")
        while _is_unreported(world, node, pid):
            # On a busy machine the crowd grows slowly, and the node has nothing to report until it is large enough.
            if (now_open := _open_descriptors(pid)) > most_open:
                most_open, grown_s = now_open, time.monotonic()
            if time.monotonic() > grown_s + REPORT_S:
                if most_open > EXHAUSTED:
                    world.cluster.breakdowns.append(f"{node.name} keeps clients out and does not say so")
                else:
                    world.note(f"missed, because {node.name} had only {most_open} descriptors open")
                break
            yield POLL_S
        yield max(0.0, begun_s + seconds - time.monotonic())
    world.note(f"the crowd at {node.name} is gone")


def _open_descriptors(pid: int | None) -> int:
    try:
        return sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return 0


def _is_unreported(world: World, node: ChaosNode, pid: int | None) -> bool:
    """Return whether a running node's `/readyz` fails to mention file descriptors."""
    if node.pid != pid or not node.running or node.stopped:
        return False
    return "file descriptors" not in (world.cluster.readiness_problem(node) or "")


KINDS = (
    Kind("log reader ends", "log", (0.5, 2), end_reader),
    Kind("log reader stops", "log", (0.5, 2), stop_reader),
    Kind("crowd of connections", "descriptors", (2, 6), crowd),
)
