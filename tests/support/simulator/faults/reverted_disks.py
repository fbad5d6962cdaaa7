"""Reverted disks: short runs in which a snapshot of a disk takes the place of that disk.

Each has one of these faults. In half of the runs, the nodes restart between the snapshot and the revert.

* `revert-one`: one node goes back among healthy ones.
* `revert-lagging`: a witness lags, and all other nodes are away when one goes back.
* `outdated-copy`: the same, but the snapshot starts at another address while its original is away too.
* `revert-two`: two nodes go back. The operator later puts the newest disks back, unless the nodes have rejoined.
* `revert-unwitnessed`: the only witness is down, so the others begin a second history. Then it returns.

A *witness* is a node that was connected for `WITNESS_US` after the first write that the snapshot lacks. Other faults
begin only after the reverted node could reach it.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random

from simulator.disk import Stopwatch
from simulator.faults.fault_actions import ActiveFault, cut_apart
from simulator.host import Host
from simulator.plan import Fault, Shape

SEEDS = range(700_001, 800_001)
UNWITNESSED = "revert-unwitnessed"
DURATION_US = 13_000_000
SNAPSHOT_US = (1_500_000, 2_500_000)
LAST_WRITE_US = 5_000_000  # The fault is left out if nothing was written after the snapshot by then.
WITNESS_US = 3_000_000  # the limit that the manual states, and a delayed report
LAG_US = 700_000
RESTART_US = (50_000, 400_000)
AWAY_US = (2_000_000, 3_500_000)
OTHER_FAULTS_US = (11_000_000, DURATION_US)
POLL_US = 50_000


def reverted_shape(random: Random, shape: Shape, seed: int) -> Shape:
    """Return the shape of a short run with reverted disks. Those in which a majority is at stake have three nodes."""
    nodes = random.choice((3, 3, 5)) if kind_of(seed) in ("revert-one", "revert-two") else 3
    factor = random.choice((3, nodes))
    return replace(
        shape, nodes=nodes, late_nodes=0, replication_factor=factor, duration_us=DURATION_US, old_level=0, ntp=True
    )


def kind_of(seed: int) -> str:
    """Return the fault that a seed has."""
    return list(REVERT_FAULTS)[seed % len(REVERT_FAULTS)]


def draw_revert_faults(random: Random, shape: Shape, kind: str, ordinary: list[Fault]) -> list[Fault]:
    """Return one revert, and up to three later faults that destroy no data."""
    nodes = tuple(random.sample(range(shape.nodes), 3))
    revert = Fault(random.randint(*SNAPSHOT_US), kind, nodes, random.randint(*AWAY_US), random.getrandbits(32))
    harmless = [fault for fault in ordinary if not fault.kind.startswith("flip") and kind != UNWITNESSED]
    later = random.sample(harmless, min(len(harmless), random.randint(0, 3)))
    return [revert, *(replace(fault, at_us=random.randrange(*OTHER_FAULTS_US)) for fault in later)]


class Snapshot:
    """A copy of what is durable on a host's disk."""

    def __init__(self, it: ActiveFault, host: Host) -> None:
        self.host = host
        self.node_id = host.node_id
        self._disk = host.engine.copy(it.random, Stopwatch(), it.world.now_us)

    def put_back(self, down_us: int) -> None:
        """Switch the machine off, and start it on the snapshot."""
        host = self.host
        host.crash(notice=host.random.random() < 0.5)
        host.engine.overwrite_with(self._disk)
        host.world.note("revert", host=host.name)
        host.stay_down(down_us)


def _log_ends(host: Host) -> dict[int, int]:
    replicas = host.node.state.replicas if host.node is not None else {}
    return {partition: replica.raft.log.last_index for partition, replica in replicas.items()}


def _after_later_write(it: ActiveFault, hosts: list[Host], delay_us: int, then: Callable[[], None]) -> None:
    """Perhaps restart some hosts, and go on `delay_us` after each of them has written an entry."""
    world, before = it.world, {host: _log_ends(host) for host in hosts}
    if not all(before.values()):
        it.left_out("no cluster has been bootstrapped on it")
        return
    if it.random.random() < 0.5:
        for host in hosts:
            host.crash()
            host.stay_down(it.random.randint(*RESTART_US))

    def poll() -> None:
        if all(any(end > before[host][number] for number, end in _log_ends(host).items()) for host in hosts):
            world.at(world.now_us + delay_us, then)
        elif world.now_us < LAST_WRITE_US:
            world.at(world.now_us + POLL_US, poll)
        else:
            it.left_out("nothing was written after the snapshot")

    poll()


def _revert(it: ActiveFault, snapshot: Snapshot) -> None:
    it.world.triggered[it.fault.kind] += 1
    it.world.reverted.add(snapshot.node_id)
    snapshot.put_back(it.random.randint(*RESTART_US))


def _take_away(it: ActiveFault, host: Host, others: list[Host]) -> None:
    way = it.random.choice(("crash", "pause", "cut"))
    if way == "crash":
        host.crash(notice=it.random.random() < 0.5)
        host.stay_down(it.fault.for_us)
    elif way == "pause":
        host.pause(it.fault.for_us)
    else:
        cut_apart(it, [host], others)


def _after_lag(it: ActiveFault, then: Callable[[], None]) -> Callable[[], None]:
    """Return a step that cuts the witness off for a moment, and then goes on."""

    def lag() -> None:
        reverted, holder, witness = it.hosts
        cut_apart(ActiveFault(it.world, replace(it.fault, for_us=LAG_US)), [witness], [reverted, holder])
        it.world.at(it.world.now_us + LAG_US, then)

    return lag


def revert_one(it: ActiveFault) -> None:
    """Put one node back among healthy ones."""
    snapshot = Snapshot(it, it.host)
    _after_later_write(it, [it.host], WITNESS_US, lambda: _revert(it, snapshot))


def revert_lagging(it: ActiveFault) -> None:
    """Put one node back while the witness lags, and the other holder of the newest entries is away."""
    reverted, holder, witness = it.hosts
    snapshot = Snapshot(it, reverted)

    def revert() -> None:
        _take_away(it, holder, [reverted, witness])
        _revert(it, snapshot)

    _after_later_write(it, [reverted], WITNESS_US, _after_lag(it, revert))


def outdated_copy(it: ActiveFault) -> None:
    """Start a snapshot at an address of its own while the witness lags, and both holders are away."""
    original, holder, witness = it.hosts
    copy = it.world.add_clone(original)

    def start() -> None:
        it.world.triggered[it.fault.kind] += 1
        for host in original, holder:
            _take_away(it, host, [witness, copy])
        copy.start()
        it.finally_(copy.retire)

    _after_later_write(it, [original], WITNESS_US, _after_lag(it, start))


def revert_two(it: ActiveFault) -> None:
    """Put two nodes back. In the end, give their newest disks back to those that have not rejoined."""
    world, snapshots = it.world, [Snapshot(it, host) for host in it.hosts[:2]]

    def revert() -> None:
        for snapshot in snapshots:
            snapshot.host.crash(notice=it.random.random() < 0.5)
            world.at(world.shape.duration_us - 1, undo, Snapshot(it, snapshot.host))
            _revert(it, snapshot)

    def undo(newest: Snapshot) -> None:
        if newest.host.node_id == newest.node_id:
            world.reverted.remove(newest.node_id)
            newest.put_back(0)

    _after_later_write(it, it.hosts[:2], WITNESS_US, revert)


def revert_unwitnessed(it: ActiveFault) -> None:
    """Let a reverted node and one that was down begin a second history, before the holder of the first returns.

    A holder that shuts down stores its commit index, so it need not have been a witness.
    """
    world, (reverted, holder, absent) = it.world, it.hosts
    absent.crash()
    snapshot, is_crash = Snapshot(it, reverted), it.random.random() < 0.7

    def revert() -> None:
        witnesses = [reverted, holder] if is_crash else [holder]
        world.last_copies = {holder: _committed_entries(holder, witnesses)}
        if is_crash:
            holder.crash(notice=it.random.random() < 0.5)
            holder.stay_down(it.fault.for_us)
        else:
            holder.stop(it.fault.for_us)
            cut_apart(it, [holder], [reverted, absent])
        _revert(it, snapshot)
        absent.start()

    _after_later_write(it, [reverted], WITNESS_US if is_crash else LAG_US, revert)


def _committed_entries(holder: Host, witnesses: list[Host]) -> dict[int, tuple[int, bytes]]:
    """Return the index and digest of the holder's last entries that one of `witnesses` has committed."""
    world, entries = holder.world, {}
    for partition, replica in holder.node.state.replicas.items():
        log = replica.raft.log
        commit = max(world.replica(host, partition).raft.commit for host in witnesses)
        if index := min(commit, log.persisted):
            entries[partition] = index, world.uncompacted.history(log.last_digest, index)[0].digest
    return entries


REVERT_FAULTS: Mapping[str, Callable[[ActiveFault], None]] = {
    "revert-one": revert_one,
    "revert-lagging": revert_lagging,
    "outdated-copy": outdated_copy,
    "revert-two": revert_two,
    UNWITNESSED: revert_unwitnessed,
}
