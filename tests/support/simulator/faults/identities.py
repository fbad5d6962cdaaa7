"""Identity faults: cloned disks beside their originals, hosts that change address, reused sequence numbers.

They have their own random source and are drawn only from `FIRST_SEED` on, so earlier seeds are unaffected.

A clone starts while its original is connected to all other nodes. A clone that starts while the original is away is
indistinguishable from a host that has moved, and data loss would be legitimate. Once the clone has met the original,
anything can happen to the original, because the clone must not take its place. One seed node keeps its address, so that
restarted clients find the cluster.
"""

from itertools import count
from random import Random
from typing import TYPE_CHECKING

from raw_protocol.runs import run_of

from rewind_cluster.batches import pack_runs
from rewind_cluster.names import SLOTS, slot
from rewind_cluster.protocol.client_messages import ANY_VERSION, AppendBatch
from simulator.faults.fault_actions import ActiveFault
from simulator.host import Host
from simulator.plan import Fault
from simulator.world import World

if TYPE_CHECKING:
    from simulator.plan import Shape

FIRST_SEED = 10_001  # with faults of identity
IDENTITY_KINDS = {"borrow": 2, "copy": 2, "move": 2, "move-most": 2}
FAULTS_MAX = 5
LONG_US = 6_000_000
LEFT_BEHIND_US = 2_000_000  # after the host is back elsewhere: its old machine starts again with the old disk
MEMBER_US = (
    3_000_000  # that an original is a member, beyond doubt: of two that became so within a second either may stay
)
POLL_US = 100_000
BORROWED = 3  # numbers from a client's next one on


def draw_identity_faults(random: Random, shape: "Shape") -> list[Fault]:
    """Return a run's faults of identity."""
    kinds = random.choices(list(IDENTITY_KINDS), list(IDENTITY_KINDS.values()), k=random.randint(1, FAULTS_MAX))
    return [_draw(random, shape.nodes + shape.late_nodes, shape.duration_us, kind) for kind in kinds]


def _draw(random: Random, hosts: int, duration_us: int, kind: str) -> Fault:
    nodes = random.sample(range(hosts), hosts if kind == "move-most" else 1)
    at_us, for_us = random.randrange(duration_us), int(LONG_US * random.random() ** 2)
    return Fault(at_us, kind, tuple(nodes), for_us, random.getrandbits(32))


def borrow(it: ActiveFault) -> None:
    """Append to unused streams with the sequence numbers of a client's next appends."""
    client = it.random.choice(it.world.clients)
    epoch = it.random.randrange(1 << 20)
    for (context, partition), writer in client.core._writers.by_partition.items():
        leader = it.world.leader(partition)
        if leader is None or writer.session is None:
            continue
        stream = _stream_in(it.world, partition)
        runs = [run_of(writer._next_sequence, [[(stream, ANY_VERSION, [f"{epoch}-{n}"])] for n in range(BORROWED)])]
        batch = AppendBatch(partition, context, writer.session, epoch, 1, leader.monotonic_us + LONG_US, 0)
        client.ask_node(leader, batch, lambda *_: None, *pack_runs(runs))


def _stream_in(world: World, partition: int) -> str:
    partitions = world.shape.partitions
    names = (f"borrowed-{number}" for number in count())
    return next(name for name in names if slot(name) * partitions // SLOTS + 1 == partition)


def copy(it: ActiveFault) -> None:
    """Start a clone of a host's disk beside it, at its own addresses."""
    if not _is_known(it.world, it.host):
        it.left_out("not everybody knows the original")
        return
    clone = it.world.add_clone(it.host)
    clone.start()
    it.finally_(clone.retire)


def move(it: ActiveFault) -> None:
    """Restart hosts at other addresses; the old machine can start again too, with the old disk."""
    for host in it.hosts:
        if host.bootstrap_record is None or not host.up:
            it.left_out("it is down, or no cluster has been bootstrapped on it")
        elif [other for other in it.world.hosts if other.is_seed and not other.moves] == [host]:
            it.left_out("clients would find nobody")
        else:
            _move(it, host)


def _move(it: ActiveFault, host: Host) -> None:
    world, before = it.world, host.place
    host.crash(notice=it.random.random() < 0.5)
    host.move()
    host.stay_down(it.fault.for_us)
    if it.random.random() < 0.5:
        clone = world.add_clone(host, before)
        world.at(world.now_us + it.fault.for_us + LEFT_BEHIND_US, _start_known, world, host, clone, world.healings)


def _start_known(world: World, host: Host, clone: Host, healings: int) -> None:
    if healings != world.healings:
        return
    if _is_known(world, host):
        clone.start()
    else:
        world.at(world.now_us + POLL_US, _start_known, world, host, clone, healings)


def _is_known(world: World, host: Host) -> bool:
    """Return whether a host's process is a member, and connected to all others, in both directions."""
    node = host.node
    if node is None or host.paused or node.handshake._clones.member_us < MEMBER_US:
        return False
    others = [other for other in world.hosts[: world.shape.nodes + world.shape.late_nodes] if other is not host]
    return all(
        other.node is not None
        and not other.paused
        and world.network.connects(host, other)  # A link stays up for a while after a cut.
        and other.node.state.peers.link_answered_by(node.state.nonce) is not None
        and host.node_id in other.node.state.peers.routes.values()
        for other in others
    )
