"""Disk faults: full, without power, frozen, failing or slow syncs, and corruption while the node is down.

Only one node per run is corrupted, because the others may not have what two nodes lose. A node with a truncated file
refuses to start and says why. The file is then restored, which is safe because the node has not run since. A node that
cannot run after a bit flip is out for the rest of the run, as is a replica that has lost its vote. All others must
catch up by the end.
"""

import shutil
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from signal import SIGKILL, SIGTERM

from chaos.disks import LoopDisk
from chaos.faults.kinds import Capability, Course, Kind, World, names
from chaos.nodes import DISK_EXIT_CODES, ChaosNode
from chaos.workload_data import MARKER
from rewind_node.storage.base.disk_reserve import DISK_RESERVE_BYTES_MIN, DISK_RESERVE_SHARE
from rewind_node.storage.engine.syncer import SYNCER_THREAD
from rewind_node.tools.local.parent_death import dying_with_this_process

POLL_S = 0.1
LEFT_SHARES = (0.5, 0.5, 0.1, 0.0)  # of the reserve
EXIT_S = 1.5  # for a node that hit the failure to exit, and for the harness to notice
DETACH_S = 10.0  # for strace to end
SYNC_DELAY_US = 300_000
NTH_SYNC = (1, 40)
FLIPS = (1, 12)
REPAIR_S = 20.0
WELL_S = 1.5  # of readiness, after which the node finds no more corruption until something reads it


def _until_down(node: ChaosNode) -> Course:
    while node.running:
        yield POLL_S


def withdraw_excuses(nodes: list[ChaosNode], excuses: frozenset[int]) -> Course:
    """Stop accepting these exit codes once the nodes have had time to exit. Time under SIGSTOP does not count."""
    left_s = EXIT_S
    while left_s > 0:
        yield POLL_S
        if not any(node.stopped for node in nodes):
            left_s -= POLL_S
    for node in nodes:
        node.excuses -= excuses


def fill(world: World, random: Random, seconds: float) -> Course:
    """Fill the disks of some nodes with another file, then free the space."""
    nodes = world.pick(random, random.choice((1, 1, 2, len(world.cluster.nodes))))
    yield from fill_disks(world, random, nodes, seconds)


def fill_disks(world: World, random: Random, nodes: list[ChaosNode], seconds: float) -> Course:
    """Keep the disks of these nodes full for a while. Each must be a mount of its own."""
    for node in nodes:
        size_bytes = shutil.disk_usage(node.disk.path).total
        reserve_bytes = max(size_bytes // DISK_RESERVE_SHARE, DISK_RESERVE_BYTES_MIN)
        node.excuses |= DISK_EXIT_CODES
        node.disk.fill(int(reserve_bytes * random.choice(LEFT_SHARES)))
    world.note(f"the disks of {names(nodes)} are full")
    yield seconds
    for node in nodes:
        node.disk.free()
    world.note(f"the disks of {names(nodes)} have space again")
    yield from withdraw_excuses(nodes, DISK_EXIT_CODES)


def _power(world: World, nodes: list[ChaosNode], seconds: float) -> Course:
    """Cut the power of machines: what they had not synced is gone."""
    world.note(f"power cut at {names(nodes)}")
    for node in nodes:
        node.held += 1  # first, so that it is not restarted when its disk fails
        assert isinstance(node.disk, LoopDisk)
        node.disk.cut_power()
    for node in nodes:
        if node.process is not None:
            node.process.kill()
    yield seconds
    for node in nodes:
        yield from _until_down(node)
        assert isinstance(node.disk, LoopDisk)
        node.disk.restore_power()
        world.cluster.release(node)
    world.note(f"{names(nodes)} have power again")


def _with_power(nodes: list[ChaosNode]) -> list[ChaosNode]:
    return [node for node in nodes if isinstance(node.disk, LoopDisk) and not node.lost]


def cut_power_of_one(world: World, random: Random, seconds: float) -> Course:
    """Cut the power of one machine."""
    nodes = _with_power(world.pick(random, len(world.cluster.nodes)))
    yield from _power(world, nodes[:1], seconds)


def cut_power_of_all(world: World, _: Random, seconds: float) -> Course:
    """Cut the power of all machines whose disk can lose it; the others are killed with them."""
    nodes = _with_power(world.cluster.members)
    others = [node for node in world.cluster.alive if node not in nodes]
    for node in others:
        world.cluster.hold(node, SIGKILL)
    yield from _power(world, nodes, seconds)
    for node in others:
        world.cluster.release(node)


def freeze(world: World, random: Random, seconds: float) -> Course:
    """Block all writes to a disk for a while, as a hung storage device does."""
    (node, *_) = _with_power(world.pick(random, len(world.cluster.nodes)))
    assert isinstance(node.disk, LoopDisk)
    node.disk.freeze()
    world.note(f"the disk of {node.name} hangs")
    yield seconds
    node.disk.thaw()
    world.note(f"the disk of {node.name} goes on")


# Syncs, by strace, which is attached to the node while the fault lasts.


def _traced(pid: int, thread: str) -> list[str]:
    """Return the options of strace for one thread of a process, or for all if none has that name."""
    with suppress(OSError):  # The process or a thread has just ended.
        for task in Path(f"/proc/{pid}/task").iterdir():
            if (task / "comm").read_text().strip() == thread:
                return ["-p", task.name]
    return ["-f", "-p", str(pid)]


def _inject(
    world: World, nodes: list[ChaosNode], seconds: float, injected: str, excuses: frozenset[int], thread: str = ""
) -> Course:
    running = [node for node in nodes if node.running]
    world.note(f"fdatasync of {names(running) or 'no node, because none is running'}: {injected}")
    with ExitStack() as stack:
        tracers = []
        for node in running:
            assert node.process is not None
            node.excuses |= excuses
            command = [
                "/usr/bin/strace",
                *_traced(node.process.pid, thread),
                "-o",
                "/dev/null",
                "-e",
                "trace=fdatasync",
            ]
            command = dying_with_this_process([*command, "-e", f"inject=fdatasync:{injected}"])
            tracers.append(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)))
        yield seconds
        for tracer in tracers:
            tracer.send_signal(SIGTERM)  # strace detaches from the node
        detached_s = time.monotonic() + DETACH_S
        while any(tracer.poll() is None for tracer in tracers) and time.monotonic() < detached_s:
            yield POLL_S
        for tracer in tracers:
            if tracer.poll() is None:
                world.note("strace has not ended, and is killed")
                tracer.kill()  # The kernel then detaches it.
    yield from withdraw_excuses(running, excuses)
    world.note(f"fdatasync of {names(running)} works again")


def fail_sync(world: World, random: Random, seconds: float) -> Course:
    """Make one sync fail, after which the disk cannot be trusted. On a slow disk it is one beside the loop."""
    nodes, injected = world.pick(random), f"error=EIO:when={random.randint(*NTH_SYNC)}"
    thread = SYNCER_THREAD if any(node.slow_syncs for node in nodes) else ""
    yield from _inject(world, nodes, seconds, injected, DISK_EXIT_CODES, thread)


def delay_sync(world: World, random: Random, seconds: float) -> Course:
    """Delay every sync on one node, on a majority, or on all."""
    nodes = world.pick(random, random.choice((1, world.majority, len(world.cluster.nodes))))
    yield from _inject(world, nodes, seconds, f"delay_enter={SYNC_DELAY_US}", frozenset())


def kill_at_sync(world: World, random: Random, seconds: float) -> Course:
    """Kill a node during a commit, just before the sync."""
    injected = f"error=EIO:signal=KILL:when={random.randint(*NTH_SYNC)}"
    yield from _inject(world, world.pick(random), seconds, injected, frozenset({-9}) | DISK_EXIT_CODES)


# Corruption.


def _victim(world: World, random: Random) -> ChaosNode | None:
    """Return the one node that this run may corrupt, or None if it is out already."""
    if not world.damaged:
        world.damaged.append(random.choice(world.cluster.members))
    (victim,) = world.damaged
    if victim.lost or victim.spare:
        world.note(f"{victim.name} is out, and no other may be damaged")
        return None
    return victim


def flip(world: World, random: Random, _: float) -> Course:
    """Flip bits of a node's data file while it is down, and see whether it is repaired."""
    node = _victim(world, random)
    if node is None:
        return
    world.cluster.hold(node)
    yield from _until_down(node)
    places = node.disk.flip_bits(random, random.randint(*FLIPS), MARKER)
    world.note(f"{len(places)} bits flipped in the data file of {node.name}, at {sorted(places)}")
    ends = len(world.cluster.ends)
    node.damaged = True
    world.cluster.release(node)
    give_up = well_s = time.monotonic() + REPAIR_S
    while time.monotonic() < min(give_up, well_s + WELL_S):
        yield POLL_S
        is_well = node.running and world.cluster.readiness_problem(node) is None
        well_s = min(well_s, time.monotonic()) if is_well else give_up
        own_ends = [text for text in world.cluster.ends[ends:] if text.startswith(f"{node.name} ended")]
        if len(own_ends) >= 2:
            node.lost = f"{own_ends[-1]}, after bits of its data file had been flipped"
            break
    if node.lost:
        world.note(f"{node.name} is out of the run: {node.lost}")


def truncate(world: World, random: Random, _: float) -> Course:
    """Truncate a stopped node's data file, expect the node to refuse it, and restore the file."""
    node = _victim(world, random)
    if node is None:
        return
    world.cluster.hold(node)
    yield from _until_down(node)
    kept = node.log_file.with_suffix(".kept")
    shutil.copyfile(node.disk.data_file, kept)
    length = node.disk.truncate(random.uniform(0.05, 0.95))
    world.note(f"the data file of {node.name} is cut short to {length} bytes")
    node.excuses |= DISK_EXIT_CODES
    world.cluster.release(node)
    give_up = time.monotonic() + REPAIR_S
    while time.monotonic() < give_up and not _has_exited_or_is_ready(world, node):
        yield POLL_S
    node.held += 1
    node.excuses -= DISK_EXIT_CODES
    if node.running:
        world.note(f"{node.name} runs: what was cut off was not in use")
    else:
        world.note(f"{node.name} says: {node.last_log_line()}")
        if "cut short" not in node.last_log_line() and not node.unread:
            world.cluster.breakdowns.append(f"{node.name}, whose file was cut short, said: {node.last_log_line()}")
        node.disk.replace_data(kept.read_bytes())
    kept.unlink()
    world.cluster.release(node)


def _has_exited_or_is_ready(world: World, node: ChaosNode) -> bool:
    """Return whether a node has either exited or become ready."""
    if node.process is not None and not node.running and node.ended_s:
        return True
    return node.running and world.cluster.readiness_problem(node) is None


KINDS = (
    Kind("full disk", "disk", (3, 8), fill, Capability.MOUNT),
    Kind("power cut of one", "disk", (1, 4), cut_power_of_one, Capability.LOOP_DISK),
    Kind("power cut of all", "disk", (0.5, 3), cut_power_of_all, Capability.LOOP_DISK),
    Kind("frozen disk", "disk", (2, 6), freeze, Capability.LOOP_DISK),
    Kind("sync fails", "disk", (3, 6), fail_sync, Capability.STRACE),
    Kind("syncs delayed", "disk", (3, 6), delay_sync, Capability.STRACE),
    Kind("killed at a sync", "disk", (3, 6), kill_at_sync, Capability.STRACE),
    Kind("bits flipped", "disk", (1, 2), flip),
    Kind("data file cut short", "disk", (1, 2), truncate),
)
