"""Setup and teardown of a run's machines: the network, disks, clocks and nodes that this host can provide."""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random

from chaos import clocks, disks, network
from chaos.clocks import Clock
from chaos.commands import CommandError, run, try_all
from chaos.disks import LoopDisk, MemoryDisk, PlainDisk
from chaos.faults.kinds import Capability, World
from chaos.fleet import Fleet
from chaos.network import Network
from chaos.nodes import ChaosNode, Cluster
from chaos.plants import PLANTS, program_with
from chaos.shims import compile_shim, slow_syncs
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM

SCRATCH = "rewind-chaos-"  # with the process's ID
PORT = network.PEER_PORT - 1
PORTS_PER_NODE = 100
READY_S = 60.0
POLL_S = 0.05
CLIENTS = 4
PAUSE_MS = 40


class NotServingError(Exception):
    """The cluster has not come up."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The size of a run. `spares`: machines for nodes that join later. `zones`: letters, given to nodes in turn.

    `another`: the `rewind-node` of another version, which nodes alternate with ours. `rolling`: all nodes start with
    it. `clients_of`: the checkout of another version, which half of the clients run. `deletions`: see
    `chaos.deletions`. `serves_s`: the time in which the healed cluster must accept writes. The default is for a
    machine that runs other tests too, where one sync can take seconds. `sync_ms` is added to each sync of a node.
    """

    nodes: int = 3
    spares: int = 0
    partitions: int = 3
    clients: int = CLIENTS
    pause_ms: int = PAUSE_MS
    another: Path | None = None
    rolling: bool = False
    clients_of: Path | None = None
    zones: str = ""
    deletions: bool = False
    serves_s: float = 30.0
    sync_ms: int = 0


def missing_capabilities(directory: Path) -> dict[Capability, str]:
    """Try each capability in a directory, and return the missing ones with the reasons."""
    found = {
        Capability.NAMESPACES: network.why_unavailable(),
        Capability.MOUNT: disks.why_no_memory_disk(directory),
        Capability.LOOP_DISK: disks.why_no_loop_disk(directory),
        Capability.SHIM: clocks.why_unavailable(directory),
        Capability.STRACE: _why_no_strace(),
    }
    return {means: why for means, why in found.items() if why}


def _why_no_strace() -> str:
    try:
        run("strace", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO", "true")
    except CommandError as error:
        return str(error)
    return ""


class Scratch:
    """A directory for one process's runs, on tmpfs if possible. On exit it is removed with all its mounts."""

    def __init__(self, below: Path) -> None:
        self.path = below / f"{SCRATCH}{os.getpid()}"
        self._below = below

    def __enter__(self) -> Path:
        for left in self._below.glob(f"{SCRATCH}*"):
            if network.is_dead(left.name.removeprefix(SCRATCH)):
                remove(left)
        self.path.mkdir()
        try_all(["mount", "-t", "tmpfs", "rewind-chaos", str(self.path)])
        return self.path

    def __exit__(self, *_: object) -> None:
        remove(self.path)


def remove(directory: Path) -> None:
    """Remove a directory with whatever is mounted in it."""
    disks.clean(directory)
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def machines(
    seed: int, shape: Shape, directory: Path, missing: dict[Capability, str], bug: str = ""
) -> Iterator[World]:
    """Create the machines in a new directory. Processes started on them are killed when the context exits."""
    directory.mkdir()
    with ExitStack() as stack:
        yield _build(seed, shape, directory, missing, stack, bug)


def _build(
    seed: int,
    shape: Shape,
    directory: Path,
    missing: dict[Capability, str],
    stack: ExitStack,
    bug: str,
) -> World:
    """Make the machines."""
    names = [f"n{number + 1}" for number in range(shape.nodes + shape.spares)]
    clients = [f"c{number + 1}" for number in range(shape.clients)]
    net = None if Capability.NAMESPACES in missing else stack.enter_context(Network([*names, *clients]))
    shim = None if Capability.SHIM in missing else compile_shim("clock", directory)
    slow = slow_syncs(directory, shape.sync_ms) if shim and shape.sync_ms else {}
    base = PORT if net is not None else free_port_base(len(names))
    random = Random(f"disks/{seed}")
    initial = names[: shape.nodes]
    in_memory = random.choice((None, *initial)) if shape.nodes == 3 else random.choice(initial)
    nodes = []
    for number, name in enumerate(names):
        path = directory / name
        disk = _disk(path, missing, in_memory=name == in_memory)
        disk.attach()
        stack.callback(disk.detach)
        port = base if net is not None else base + PORTS_PER_NODE * number
        clock = None if shim is None else Clock(directory / f"{name}.clock")
        host = "127.0.0.1" if net is None else net.address(name)
        nodes.append(ChaosNode(name, port, path, host=host, disk=disk, clock=clock, spare=name not in initial))
        nodes[-1].slow_syncs = slow
        nodes[-1].zone = shape.zones[number % len(shape.zones)] if shape.zones else ""
    in_clients = bool(bug) and PLANTS[bug].in_clients
    in_nodes = "" if in_clients else bug
    program = program_with(in_nodes, directory if shape.deletions else None) if in_nodes or shape.deletions else PROGRAM
    cluster = Cluster(nodes, shape.partitions, net, shim, program, shape.another, rolling=shape.rolling)
    stack.callback(cluster.kill)
    settings = {"seed": seed, "pause_ms": shape.pause_ms, "deletions": shape.deletions}
    fleet = Fleet(shape.clients, cluster.servers, directory, net, **settings, bug=bug if in_clients else "")
    for client in fleet.clients[: shape.clients // 2]:
        client.checkout = shape.clients_of
    stack.callback(fleet.kill)
    for node in nodes:
        stack.callback(node.disk.thaw)  # runs first: a process blocked on a frozen disk cannot be killed
    return World(cluster, fleet, net, lambda _: None)


def _disk(path: Path, missing: dict[Capability, str], *, in_memory: bool) -> PlainDisk:
    if Capability.LOOP_DISK not in missing and not in_memory:
        return LoopDisk(path, path.with_suffix(".img"))
    return PlainDisk(path) if Capability.MOUNT in missing else MemoryDisk(path)


def start_nodes(world: World) -> None:
    """Start all nodes and wait until each is ready. Raises `NotServingError`."""
    cluster = world.cluster
    for node in cluster.members:
        cluster.start(node)
    give_up = time.monotonic() + READY_S
    while complaints := [f"{node.name}: {why}" for node in cluster.members if (why := cluster.readiness_problem(node))]:
        if time.monotonic() > give_up or cluster.breakdowns:
            raise NotServingError("; ".join([*cluster.breakdowns, *complaints]))
        cluster.supervise()
        time.sleep(POLL_S)
