"""What surrounds a node fails it: whoever reads its log ends or stops, and a crowd takes its file descriptors.

A log stays unread until its node starts anew, for a node has to live with that. What is missing then in the log file
was lost on purpose.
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
from chaos.nodes import ChaosNode
from rewind_node.local.parent_death import dying_with_this_process

LOOK_S = 0.1
TOLD_S = 10.0  # a node tells that it keeps clients out; within a second, if nothing else is wrong with it
CROWD = """
import socket, sys
crowd = []
while True:
    crowd.append(socket.create_connection((sys.argv[1], int(sys.argv[2]))))
    crowd[-1].recv(1)
"""  # who has accepted it greets it: so none of them overtakes the others


def end_reader(world: World, random: Random, seconds: float) -> Course:
    """End whoever reads a node's log, as when journald or a container's log driver does."""
    (node,) = world.pick(random)
    if node.reader is not None:
        node.unread = True
        node.reader.kill()
    world.note(f"whoever read the log of {node.name} has ended")
    yield seconds


def stop_reader(world: World, random: Random, seconds: float) -> Course:
    """Stop whoever reads a node's log, and leave no room in the pipe between them."""
    (node,) = world.pick(random)
    if node.reader is not None and node.running:
        node.unread = True
        node.reader.send_signal(SIGSTOP)
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended just now
            _fill(Path(f"/proc/{node.pid}/fd/2"))
    world.note(f"whoever reads the log of {node.name} reads no more")
    yield seconds


def _fill(pipe: Path) -> None:
    """Fill a pipe, opened anew: so that whoever else writes to it waits as before."""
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
    """Let a crowd use up a node's file descriptors; the node has to say so, and to go on."""
    (node,) = world.pick(random)
    pid = node.pid
    begun_s = time.monotonic()
    with crowded(world, node):
        world.note(f"a crowd takes the file descriptors of {node.name}")
        while _is_silent(world, node, pid):
            if time.monotonic() > begun_s + TOLD_S:
                world.cluster.breakdowns.append(f"{node.name} keeps clients out and does not say so")
                break
            yield LOOK_S
        yield max(0.0, begun_s + seconds - time.monotonic())
    world.note(f"the crowd at {node.name} is gone")


def _is_silent(world: World, node: ChaosNode, pid: int | None) -> bool:
    """Return whether a node that could say why it is not ready does not name its descriptors."""
    if node.pid != pid or not node.running or node.stopped:
        return False
    return "file descriptors" not in (world.cluster.complaint_of(node) or "")


KINDS = (
    Kind("log reader ends", "log", (0.5, 2), end_reader),
    Kind("log reader stops", "log", (0.5, 2), stop_reader),
    Kind("crowd of connections", "descriptors", (2, 6), crowd),
)
