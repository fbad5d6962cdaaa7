"""Leadership transfer: the choice of a target, and the balancing of leaders over the nodes.

Who leads instead of a leader that stops, rests, has no disk space or loses its vote.

A hand-over ends the leader's term, whether or not its heir is elected. So an heir must hear enough voters to win, and
should hear all that the leader does.

Who should lead each partition, and giving the lead to them, so that each node leads as many as the next.

The first node of a partition's place should lead. Where nobody has placed anything, the founding's order holds, dealt
out evenly: each node comes to the same by itself, whatever its cluster's level.

Another leader hands over once that node has been connected and caught up for a while: one just back has enough to do.
Partition 0 goes to a voter of its own that leads fewer of the others, so that leads are even with it, too.
"""

from collections import Counter
from collections.abc import Collection

from rewind_cluster import feature_levels
from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.balancing import next_hand_overs
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.progress import ProgressState
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.replica import Replica
from rewind_node.placement.replica_progress import (
    HEIR_LAG_MAX,
    answering_replicas,
    complete_replicas,
    is_cut_off,
    may_change,
    unheard_by,
)
from rewind_node.placement.reporting import unheard_nodes
from rewind_node.state import State

STEADY_US = 60_000_000  # connected and caught up: then a node is back for good
INTERVAL_US = 1_000_000  # between two hand-overs of a node: each costs its partition some 10 ms


def keeps_leads(state: State, node: str) -> bool:
    """Return whether another node is up, and would not hand a lead on at once: as one that is full, or rests, does."""
    is_active = state.map is None or state.map.state(node) is NodeState.ACTIVE
    return is_active and state.peers.is_up(node) and node not in state.peers.full


def is_electable(state: State, raft: Raft, voter: ReplicaId) -> bool:
    """Return whether a voter hears enough of the others to win an election."""
    return not any(is_cut_off(state, raft, voter, voters) for voters in raft.membership.electorates)


def _may_inherit(state: State, raft: Raft, voter: ReplicaId) -> bool:
    return keeps_leads(state, raft.membership.members[voter].node) and is_electable(state, raft, voter)


def choose_heir(state: State, raft: Raft, number: int) -> ReplicaId | None:
    """Return a voter that may inherit, is as far along as any, and hears the most replicas, or None.

    Who lacks the latest entries only because nobody has sent them yet will do as well. Where there are several,
    `number` chooses: a node that counts does not leave all that it led to the same one.
    """
    able = []
    for voter in sorted(answering_replicas(state, raft).intersection(raft.membership.voters)):
        progress = raft.progress(voter)
        if progress is not None and _may_inherit(state, raft, voter):
            waits = progress.state is ProgressState.REPLICATE and not progress.inflight
            able.append((progress.match, voter, waits))
    if not able:
        return None
    most, *_ = max(able)
    near = [voter for match, voter, waits in able if match == most or (waits and match >= most - HEIR_LAG_MAX)]
    cuts = {voter: len(unheard_by(state, raft, voter)) for voter in near}
    heirs = [voter for voter in near if cuts[voter] == min(cuts.values())]
    return heirs[number % len(heirs)]


def rank_heirs(state: State, raft: Raft, wished: Collection[ReplicaId]) -> list[ReplicaId]:
    """Return those that may inherit: first who has the log, then who hears the most replicas, then as wished."""
    complete = complete_replicas(state, raft)
    able = [heir for heir in wished if _may_inherit(state, raft, heir)]
    return sorted(able, key=lambda heir: (heir not in complete, len(unheard_by(state, raft, heir))))


class LeaderBalancer:
    """Who should lead each partition, and since when each other node could."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._index = -1  # of the map that the order was made from
        self._order: dict[int, tuple[str, ...]] = {}  # nodes that may lead, who should first
        self._even = False
        self._able_us: dict[tuple[int, str], int] = {}  # by partition and node
        self._next_us = 0

    def work(self) -> None:
        """Deal out leads, a step at a time, and once a second hand one over that belongs to another node."""
        state = self._state
        if state.map is None or state.now_us < self._next_us:
            return
        if self._index != state.map.index:
            self._begin()
        if not self._even:
            self._deal()
            return
        self._next_us = state.now_us + INTERVAL_US
        self._look()

    def _begin(self) -> None:
        cluster_map = self._state.map
        assert cluster_map is not None
        self._index = cluster_map.index
        order = {}
        for partition in cluster_map.partitions:
            placement = cluster_map.placement(partition)
            able = tuple(node for node in placement.nodes if cluster_map.state(node) is NodeState.ACTIVE)
            if able:
                order[partition] = able[:1] if placement.index else able  # who was placed, was placed in that order
        if {partition: set(nodes) for partition, nodes in order.items()} != {
            partition: set(nodes) for partition, nodes in self._order.items()
        }:
            self._order, self._even = order, False

    def _deal(self) -> None:
        cluster_map = self._state.map
        assert cluster_map is not None
        active = [node for node in cluster_map.nodes if cluster_map.state(node) is NodeState.ACTIVE]
        hand_overs = next_hand_overs(self._order, active)
        for partition, first in hand_overs.items():
            self._order[partition] = (first, *(node for node in self._order[partition] if node != first))
        self._even = not hand_overs

    def _look(self) -> None:
        """Hand over the first partition that another node should lead and has been able to for long enough."""
        state = self._state
        led = {
            partition: replica
            for partition, replica in state.replicas.items()
            if (partition in self._order or partition == CONTROL) and replica.leading
        }
        self._able_us = {
            (partition, node): self._able_us.get((partition, node), state.now_us)
            for partition, replica in led.items()
            for node in self._able_nodes(replica)
        }
        for partition, replica in led.items():
            first = self._first_of_control() if partition == CONTROL else self._order[partition][0]
            able_us = state.now_us - self._able_us.get((partition, first), state.now_us)
            if first != state.me.id and able_us >= STEADY_US and may_change(replica, state.now_us):
                self._hand_over(replica, first)
                return

    def _first_of_control(self) -> str:
        """Return who should lead partition 0, which this node does.

        It stays here while anything moves or a node is silent: a new controller would count silences anew. It goes only
        to one that hears all nodes: another would give up those that it is cut off from.
        """
        state, cluster_map = self._state, self._state.map
        assert cluster_map is not None
        is_quiet = not cluster_map.moving and not cluster_map.settings.balance and not unheard_nodes(state)
        if cluster_map.level < feature_levels.PLACES or not is_quiet:
            return state.me.id
        counts = Counter(nodes[0] for nodes in self._order.values())
        able = [node for partition, node in self._able_us if partition == CONTROL]
        heirs = sorted(node for node in able if keeps_leads(state, node) and not state.peers.reports[node].unheard)
        return min([state.me.id, *heirs], key=counts.__getitem__)

    def _able_nodes(self, replica: Replica) -> set[str]:
        """Return the nodes that could lead a partition from now on."""
        state, raft = self._state, replica.raft
        voters = complete_replicas(state, raft).intersection(raft.membership.voters)
        able = [raft.membership.members[voter].node for voter in voters if is_electable(state, raft, voter)]
        return set(filter(self._is_up, able))

    def _is_up(self, node: str) -> bool:
        peers = self._state.peers
        report = peers.reports.get(node)
        return report is not None and report.state == "up" and node not in peers.full and peers.is_up(node)

    def _hand_over(self, replica: Replica, node: str) -> None:
        state = self._state
        members = replica.raft.membership.members
        heir = max(each for each, member in members.items() if member.node == node and member.voter)  # its newest
        state.touch(replica).raft.transfer(heir, state.now_us)
        state.log.info("handing over to the node that should lead", partition=replica.partition, to=state.name_of(node))
