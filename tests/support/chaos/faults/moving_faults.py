"""What makes replicas move: a disk is lost, nodes come and are removed, and whoever takes part in it is killed.

Each of these is over when the cluster has all replicas where they should be. They count as faults of disks, so that no
other one meets a disk that is being emptied; processes, network and clients are broken meanwhile.

One node is damaged in a run at most (see `chaos.faults.disk_faults`). From then on no other one loses its data.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Generator
from random import Random
from typing import NamedTuple

from chaos.faults.disk_faults import fill_disks
from chaos.faults.kinds import Course, Kind, Means, World
from chaos.faults.network_faults import halves
from chaos.nodes import ChaosNode
from chaos.places import Status, misplaced, movers
from rewind_node.exits import RemovedNodeError
from rewind_node.local.parent_death import dying_with_this_process

LOOK_S = 0.1
CLOSE_LOOK_S = 0.02  # a small copy takes a part of a second
PATIENCE_S = 120.0  # for replicas to move, whatever else is broken meanwhile
DOWN_S = (0.3, 2.0)
HINDERED_S = (2.0, 5.0)
DEAD_CHANCE = 0.5
ROUNDS_MAX = 4  # of growing and shrinking, while there are strikes that the copies were too quick for
PARTS = {"controller": "leads partition 0", "receiver": "is being filled", "sender": "feeds it"}
COMMAND = (sys.executable, "-P", "-m", "rewind")


class Strike(NamedTuple):
    """What is done amid a copy to the node that has one of `PARTS` in it."""

    name: str
    part: str
    course: Callable[[World, Random, ChaosNode], Course]


def expendable(world: World, random: Random) -> ChaosNode:
    """Return a node whose data may go at once: if one was damaged, others may not have what that one lacks."""
    damaged = [node for node in world.damaged if not node.spare]
    return damaged[0] if damaged else world.pick(random)[0]


def _one_is_lost(world: World) -> bool:
    return any(node.lost for node in world.cluster.members)


def _until(world: World, what: str, complaint: Callable[[Status], str]) -> Generator[float, None, bool]:
    """Wait until a node's status leaves nothing to complain of, and return whether it does; else it is a finding."""
    give_up = time.monotonic() + PATIENCE_S
    text = "no node answers"
    while text:
        if time.monotonic() > give_up:
            world.cluster.breakdowns.append(f"{what} takes longer than {PATIENCE_S:.0f} s: {text}")
            return False
        yield LOOK_S
        status = world.cluster.status()
        text = complaint(status) if status else "no node answers"
    return True


def _ids(status: Status, node: ChaosNode) -> set[str]:
    """Return the IDs under which the cluster knows a node's name: two while one takes the other's place."""
    return {row["id"] for row in status["nodes"] if row["name"] == node.name}


def _kill(world: World, node: ChaosNode) -> Course:
    world.cluster.hold(node)
    while node.running:
        yield LOOK_S


def lose_disk(world: World, random: Random, seconds: float) -> Course:
    """Take a node's disk away, and start it under its name with an empty one."""
    yield from replace_disk(world, expendable(world, random), seconds)


def replace_disk(world: World, node: ChaosNode, seconds: float) -> Course:
    """Kill a node, start it with an empty disk after a while, and wait until it has its replicas again."""
    former: set[str] = set()

    def unknown(status: Status) -> str:
        former.update(_ids(status, node))
        return "" if former else "the cluster does not know it"

    if not (yield from _until(world, f"the ID of {node.name}", unknown)):
        return
    yield from _kill(world, node)
    world.note(f"{node.name} is killed and has lost its disk")
    yield seconds
    world.cluster.release(node)
    world.cluster.begin_anew(node)
    world.note(f"{node.name} starts with an empty disk")

    def complaint(status: Status) -> str:
        if former & _ids(status, node):
            return f"the former {node.name} is still there: {'; '.join(status['work'])}"
        return misplaced(status, world.cluster)

    if (yield from _until(world, f"the replacement of {node.name}", complaint)):
        world.note(f"{node.name} has its replicas again")


def _add(world: World) -> ChaosNode | None:
    """Start a node on the spare machine."""
    node = next((node for node in world.cluster.nodes if node.spare and not node.running), None)
    if node is None:
        world.note("no machine is spare")
        return None
    world.cluster.begin_anew(node)
    world.note(f"{node.name} joins")
    return node


def _order_removal(world: World, node: ChaosNode) -> Generator[float, None, bool]:
    """Have an operator remove a node, again until the cluster takes it; return whether it did."""
    command = [*COMMAND, "--servers", world.cluster.servers, "node", "remove", node.name]
    give_up, text = time.monotonic() + PATIENCE_S, ""
    while time.monotonic() < give_up:
        with subprocess.Popen(
            dying_with_this_process(command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as said:
            while said.poll() is None:
                yield LOOK_S
            assert said.stdout is not None
            text = said.stdout.read().decode().strip()
        if said.returncode == 0:
            world.note(f"{node.name} is to go: {text.splitlines()[0]}")
            return True
        yield LOOK_S
    world.cluster.breakdowns.append(f"{node.name} cannot be removed: {text}")
    return False


def _remove_one(world: World, random: Random, strikes: list[Strike]) -> Course:
    """Remove a node, up or down, and wait until it has gone; whoever is named in `strikes` is struck meanwhile."""
    dead = random.random() < DEAD_CHANCE
    node = expendable(world, random) if dead or _one_is_lost(world) else world.pick(random)[0]
    dead = dead or node in world.damaged
    if dead:
        yield from _kill(world, node)
        world.note(f"{node.name} is killed, and is to be removed")
    node.excuses.add(RemovedNodeError.code)
    if not (yield from _order_removal(world, node)):
        if dead:
            world.cluster.release(node)
        return

    def complaint(status: Status) -> str:
        if _ids(status, node):
            return f"{node.name} is still there: {'; '.join(status['work'])}"
        return ""

    def left(status: Status) -> str:
        return misplaced(status, world.cluster) if node.spare else f"the process of {node.name} goes on"

    yield from _strike(world, random, strikes, complaint)
    yield from _until(world, f"the removal of {node.name}", complaint)
    if dead:
        node.spare = node in world.damaged  # nobody knows how far its process would come
        world.cluster.release(node)  # with its data, which must not come in again
    if (yield from _until(world, f"the end of {node.name}", left)):
        world.note(f"{node.name} has gone")
    node.excuses.discard(RemovedNodeError.code)


def _strike(world: World, random: Random, strikes: list[Strike], complaint: Callable[[Status], str]) -> Course:
    """Strike those who have a part in a copy that is under way, one after the other, and take the strikes away."""
    give_up = time.monotonic() + PATIENCE_S
    while strikes and time.monotonic() < give_up:
        status = world.cluster.status()
        if status is not None and not complaint(status):
            return
        found = movers(status) if status is not None else {}
        strike = next((strike for strike in strikes if strike.part in found), None)
        if strike is None:
            yield CLOSE_LOOK_S
            continue
        strikes.remove(strike)
        world.strikes.append((strike.name, True))
        world.note(f"{found[strike.part]} {strike.part}")
        yield from strike.course(world, random, world.cluster.node(found[strike.part]))


def _kill_briefly(world: World, random: Random, node: ChaosNode) -> Course:
    world.note(f"kill -9 of {node.name}")
    world.cluster.hold(node)
    yield random.uniform(*DOWN_S)
    world.cluster.release(node)


def _fill_disk(world: World, random: Random, node: ChaosNode) -> Course:
    yield from fill_disks(world, random, [node], random.uniform(*HINDERED_S))


def _cut_in_two(world: World, random: Random, _: ChaosNode) -> Course:
    yield from halves(world, random, random.uniform(*HINDERED_S))


def _strike_all(world: World, random: Random, wanted: list[Strike]) -> Course:
    """Let the fleet grow and shrink until each strike has met a copy; those that have not are told as missed."""
    strikes = random.sample(wanted, len(wanted))
    for _ in range(ROUNDS_MAX):
        yield from _come_and_go(world, random, strikes)
        if not strikes or world.cluster.breakdowns:
            break
    for strike in strikes:
        world.note(f"missed, for no copy was seen under way: {strike.name}")
        world.strikes.append((strike.name, False))


def _come_and_go(world: World, random: Random, strikes: list[Strike]) -> Course:
    node = _add(world)
    if node is None:
        return

    def complaint(status: Status) -> str:
        return misplaced(status, world.cluster) or ("" if _holds(status, node) else f"{node.name} has no replica")

    if not _one_is_lost(world):  # else nothing moves until that one is removed
        yield from _strike(world, random, strikes, complaint)
        if (yield from _until(world, f"the filling of {node.name}", complaint)):
            world.note(f"{node.name} has its share")
    yield from _remove_one(world, random, strikes)


def _holds(status: Status, node: ChaosNode) -> bool:
    """Return whether a node has replicas of events."""
    return any(row["replicas"] for row in status["nodes"] if row["name"] == node.name)


def come_and_go(world: World, random: Random, _: float) -> Course:
    """Let the fleet grow by a node, and remove that or another one, up or down."""
    yield from _come_and_go(world, random, [])


def kill_movers(world: World, random: Random, _: float) -> Course:
    """Let the fleet grow and shrink, and kill whoever has a part in it."""
    yield from _strike_all(world, random, [Strike(f"{who} killed", part, _kill_briefly) for who, part in PARTS.items()])


def hinder_movers(world: World, random: Random, _: float) -> Course:
    """Let the fleet grow and shrink; amid a copy its target's disk is full, and the network is cut in two."""
    strikes = []
    if all(node.disk.path.is_mount() for node in world.cluster.nodes):
        strikes.append(Strike("receiver's disk full", PARTS["receiver"], _fill_disk))
    else:
        world.note("nodes have no disks of their own to fill")
    if world.network is not None:
        strikes.append(Strike("network cut in two", PARTS["receiver"], _cut_in_two))
    else:
        world.note("there is no network to cut")
    yield from _strike_all(world, random, strikes)


KINDS = (
    Kind("disk lost", "disk", (1, 5), lose_disk, Means.MOVES),
    Kind("node added, one removed", "disk", (10, 20), come_and_go, Means.MOVES),
    Kind("killed while replicas move", "disk", (15, 30), kill_movers, Means.MOVES),
    Kind("hindered while replicas move", "disk", (15, 30), hinder_movers, Means.MOVES),
)
