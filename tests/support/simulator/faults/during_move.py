"""Faults during a move: they wait until a replica moves, and then hit the nodes involved.

A move takes a fraction of a second, so a fault at a random time seldom meets one. `World.triggered` counts those that
were triggered.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from rewind_cluster.names import CONTROL
from simulator.faults import elastic, fault_actions
from simulator.faults.fault_actions import ActiveFault
from simulator.host import Host

MOVE_TIMEOUT_US = 3_000_000  # then an operator moves a replica, if the controller moves none
ORDER_US = 500_000  # between the operator's attempts


class Move(NamedTuple):
    """A moving replica as its leader sees it: entries copied and committed, and whether it votes."""

    sender: Host
    target: Host
    copied: int
    committed: int
    votes: bool


class FaultDuringMove:
    """A fault that checks each turn of a leader for its trigger, until it has fired or all faults are healed."""

    def __init__(self, it: ActiveFault) -> None:
        self._it = it
        self._world = it.world
        self._healings = it.world.healings
        self._struck = False
        self._share = it.random.uniform(0, 0.7)  # of the log that is copied before the fault
        self._promoted = it.random.random() < 0.5  # after which of the steps

    def begin(self) -> None:
        """Start waiting for a move."""
        self._world.turn_listeners.append(self._after_turn)
        self._world.at(self._world.now_us + MOVE_TIMEOUT_US, self._provoke)

    @property
    def _over(self) -> bool:
        return self._struck or self._healings != self._world.healings

    def _provoke(self) -> None:
        if self._over:
            self._world.turn_listeners.remove(self._after_turn)
            return
        elastic.move_if_idle(self._it)
        self._world.at(self._world.now_us + ORDER_US, self._provoke)

    def _after_turn(self, host: Host) -> None:
        move = None if self._over else next(filter(self._is_ripe, moves_led_by(host)), None)
        if move is None:
            return
        it, world = self._it, self._world
        victims, strike = FAULTS_DURING_MOVE[it.fault.kind]
        it.hosts = victims(move)
        if it.hosts:
            self._struck = True
            world.triggered[it.fault.kind] += 1
            world.note("ambush", fault=it.fault.kind, host=it.host.name, copied=move.copied, of=move.committed)
            world.at(world.now_us, strike, it)

    def _is_ripe(self, move: Move) -> bool:
        if self._it.fault.kind.startswith("step-"):
            return move.votes == self._promoted
        return not move.votes and self._share * move.committed < move.copied < move.committed


def arm_fault(it: ActiveFault) -> None:
    """Arm a fault that fires when a replica moves."""
    FaultDuringMove(it).begin()


def moves_led_by(host: Host) -> Iterator[Move]:
    """Yield the replicas that are moving to running hosts, in the partitions that this host leads."""
    cluster_map = host.node.state.map if host.node is not None else None
    for partition in cluster_map.moving if cluster_map is not None else ():
        replica = host.world.replica(host, partition)
        if replica is None or not replica.leading:
            continue
        coming, settled = cluster_map.placement(partition).replicas, cluster_map.converged(partition).replicas
        for target in host.world.hosts:
            newcomer = coming.get(target.node_id)
            if target.up and newcomer not in (None, settled.get(target.node_id)):
                progress = replica.raft.progress(newcomer)
                if progress is not None:
                    yield Move(host, target, progress.match, replica.raft.commit, progress.voter)


def _controller(move: Move) -> list[Host]:
    controller = move.sender.world.leader(CONTROL)
    return [] if controller is None else [controller]


def _sender(move: Move) -> list[Host]:
    return [move.sender]


def _target(move: Move) -> list[Host]:
    return [move.target]


def _all(move: Move) -> list[Host]:
    return move.sender.world.hosts


# By kind: whom it strikes, and how. `copy-` strikes amid a copy, `step-` between two changes of the membership.
FAULTS_DURING_MOVE: Mapping[str, tuple[Callable[[Move], list[Host]], Callable[[ActiveFault], None]]] = {
    "copy-controller-crash": (_controller, fault_actions.crash),
    "copy-sender-crash": (_sender, fault_actions.crash),
    "copy-target-crash": (_target, fault_actions.crash),
    "copy-target-full": (_target, fault_actions.full_disk),
    "copy-cut-in-two": (_all, fault_actions.cut_in_two),
    "step-target-crash": (_target, fault_actions.crash),
    "step-target-lost": (_target, elastic.replace_disk),
}
