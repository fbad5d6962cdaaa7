"""The planner's working model: the intended placement, the load on each node, and the limits on moves.

Everything is derived from the map, so a new controller accounts for the moves that its predecessor started. Changes can
be applied as if they had completed, to forecast their effects.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import Change, NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.planning.failure_domains import FailureDomains
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.quorum import majority

COPIES_IN_MAX = 1  # at a time: a second one would only make both late
COPIES_OUT_MAX = 2  # a leader reads for its followers and clients, too


@dataclass(frozen=True, slots=True)
class Situation:
    """The controller's view of the cluster.

    `control`: nodes with a replica of partition 0. `silent_us`: how long each unresponsive node has been so, by ID,
    counted at most from when this controller was elected. `room`: a node's free bytes above its reserve; a node that
    has not reported them gets no replica. `full`: nodes that accept no data now. `sizes`: bytes of a replica, by
    partition. `complete` and `lost`: replicas, as `(partition, replica ID)`, that have nearly caught up, and that can
    never vote again. `pace`: the copy rate in bytes per second, 0 if none was observed. `unconfirmed`: nodes that are
    not connected now, or whose feature level differs from the map's. `cuts`: pairs of other nodes that respond, but
    cannot reach each other.
    """

    map: ClusterMap
    control: Collection[str]
    silent_us: Mapping[str, int] = field(default_factory=dict)
    room: Mapping[str, int] = field(default_factory=dict)
    full: Collection[str] = ()
    sizes: Mapping[int, int] = field(default_factory=dict)
    complete: Collection[tuple[int, ReplicaId]] = ()
    lost: Collection[tuple[int, ReplicaId]] = ()
    pace: int = 0
    unconfirmed: Collection[str] = ()
    cuts: Collection[tuple[str, str]] = ()


class Layout:
    """The placement of all partitions, and the replicas that each node holds."""

    def __init__(self, situation: Situation, changes: Iterable[Change] = ()) -> None:
        cluster_map = situation.map
        self.situation = situation
        self.nodes = dict(cluster_map.nodes)
        self.settings = cluster_map.settings
        self.states = {node: cluster_map.state(node) for node in cluster_map.nodes}
        self.successors = {node: cluster_map.successor(node) for node in cluster_map.nodes}
        self.places = {partition: cluster_map.placement(partition).nodes for partition in cluster_map.partitions}
        self.settled = {partition: cluster_map.settled(partition).replicas for partition in cluster_map.partitions}
        self.fixed = set(filter(cluster_map.is_pinned, cluster_map.partitions))
        self.room = dict(situation.room)
        self.held: dict[str, set[int]] = {node: set() for node in cluster_map.nodes}
        self.leads = Counter(nodes[0] for nodes in self.places.values())
        for partition, nodes in self.places.items():
            for node in nodes:
                self.held[node].add(partition)
        self.without_majority = self._without_majority()
        self.moving: set[int] = set()
        self.comers: dict[int, list[str]] = {}  # nodes that are being given a replica, by partition
        self.copies_in: Counter[str] = Counter()
        self.copies_out: Counter[str] = Counter()
        self._count_copies()
        self.lost = {
            (partition, node)
            for partition, lost in situation.lost
            if partition in self.places
            for node, replica in cluster_map.placement(partition).replicas.items()
            if replica == lost
        }
        self.domains = self._domains()
        for change in changes:
            self.take(change)

    def _without_majority(self) -> set[int]:
        """Return the partitions that can elect no leader, and so can change nothing until a node is back.

        The voters of a partition that moves may be ahead of the map: a leader's report proves that it has a majority.
        """
        situation = self.situation
        if not (situation.silent_us or situation.unconfirmed or situation.lost):
            return set()
        led = {partition for partition, _ in situation.complete}.intersection(situation.map.moving)
        found = set()
        for partition in self.places.keys() - led:
            replicas = self.settled[partition]
            able = [node for node, replica in replicas.items() if (partition, replica) not in situation.lost]
            if sum(map(self.is_connected, able)) < majority(len(replicas)):
                found.add(partition)
        return found

    def _count_copies(self) -> None:
        cluster_map = self.situation.map
        for partition in cluster_map.moving:
            self.moving.add(partition)
            known = set(cluster_map.settled(partition).replicas.values())
            intended = cluster_map.placement(partition).replicas
            comers = [node for node, replica in intended.items() if replica not in known]
            self.comers[partition] = comers
            copied = [node for node in comers if self._is_copy_progressing(partition, node, intended[node])]
            self.copies_in.update(copied)
            self.copies_out[self.source(partition)] += len(copied)

    def _is_copy_progressing(self, partition: int, node: str, replica: ReplicaId) -> bool:
        """Return whether a copy is progressing. A finished or stuck one blocks no other, which its group may need."""
        situation = self.situation
        over = (partition, replica) in situation.complete or (partition, replica) in situation.lost
        stuck = partition in self.without_majority or not self.answers(node) or node in situation.full
        return not over and not stuck

    def _domains(self) -> FailureDomains:
        return FailureDomains(self.settings.spread, {node.id: node.labels for node in self.nodes.values()})

    def take(self, change: Change) -> None:
        """Apply a change as if it had completed."""
        match change:
            case PlacementChange():
                self.leads[self.places[change.partition][0]] -= 1
                for node in self.places[change.partition]:
                    self.held[node].discard(change.partition)
                for node in set(change.nodes).difference(self.places[change.partition]):
                    self.room[node] = self.room.get(node, 0) - self.needed(change.partition)
                self.lost.difference_update((change.partition, node) for node in change.anew)
                self.places[change.partition] = tuple(change.nodes)
                self.leads[change.nodes[0]] += 1
                for node in change.nodes:
                    self.held[node].add(change.partition)
            case StateChange():
                self.states[change.node] = change.state
                self.successors[change.node] = change.successor
            case SettingChange():
                self.settings = self.settings.change(change.name, change.value)
                self.domains = self._domains()
                if change == SettingChange("balance", "yes"):
                    self.fixed.clear()

    def finish(self) -> None:
        """Treat all moves in flight as complete."""
        self.moving.clear()
        self.comers.clear()
        self.copies_in.clear()
        self.copies_out.clear()

    def source(self, partition: int) -> str:
        """Return the node that a partition is copied from: the first responsive one in order of leader preference."""
        nodes = self.situation.map.settled(partition).replicas
        return next((node for node in nodes if node not in self.situation.silent_us), next(iter(nodes)))

    def answers(self, node: str) -> bool:
        """Return whether a node is responsive."""
        return node not in self.situation.silent_us

    def is_connected(self, node: str) -> bool:
        """Return whether a node is confirmed to be up: to a new controller all seem responsive at first."""
        return self.answers(node) and node not in self.situation.unconfirmed

    def answering(self, partition: int) -> int:
        """Return how many of a partition's nodes are responsive."""
        return sum(node not in self.situation.silent_us for node in self.places[partition])

    def takes(self, node: str, partition: int) -> bool:
        """Return whether a node may be given a replica of a partition, now or when it is less busy."""
        return (
            self.states[node] is NodeState.ACTIVE
            and self.answers(node)
            and partition not in self.held[node]
            and node not in self.situation.full
            and self.room.get(node, -1) >= self.needed(partition)
        )

    def targets(self, partition: int, node: str, *, same_domains: bool = False) -> list[str]:
        """Return the nodes that can take a node's replica of a partition: its successor alone, if it has one.

        `same_domains`: only those that share no more domains with the other replicas than the node does.
        """
        successor = self.successors[node]
        if successor and partition not in self.held[successor]:
            return [successor] if self.takes(successor, partition) else []
        targets = [target for target in self.states if self.takes(target, partition)]
        if same_domains:
            others = [other for other in self.places[partition] if other != node]
            most = self.domains.shared(node, others)
            targets = [target for target in targets if self.domains.shared(target, others) <= most]
        return targets

    def given_up(self) -> set[str]:
        """Return the unresponsive nodes to replace now: those that are leaving, or have exceeded `replace-after`.

        If several active nodes are unresponsive, none of them is replaced, because the cause may be a network
        partition.
        """
        silent = [node for node in self.situation.silent_us if self.held.get(node)]
        gone = {node for node in silent if self.states[node] is NodeState.LEAVING}
        missed = [node for node in silent if self.states[node] is NodeState.ACTIVE]
        limit = self.settings.replace_after_us
        if limit is not None and len(missed) == 1 and self.situation.silent_us[missed[0]] >= limit:
            gone.add(missed[0])
        return gone

    def free_nodes(self) -> list[str]:
        """Return the nodes that can receive a new copy now."""
        return [
            node
            for node, state in self.states.items()
            if state is NodeState.ACTIVE and self.answers(node) and self.copies_in[node] < COPIES_IN_MAX
        ]

    def even_share(self) -> int:
        """Return the most replicas that an active node has under an even distribution."""
        active = sum(state is NodeState.ACTIVE for state in self.states.values())
        kept = sum(len(self.held[node]) for node, state in self.states.items() if state is NodeState.DRAINED)
        return -(-(sum(map(len, self.places.values())) - kept) // max(active, 1))

    def needed(self, partition: int) -> int:
        """Return how much room a replica needs: its size, and a tenth for what is written meanwhile."""
        return self.situation.sizes.get(partition, 0) * 11 // 10

    def may_send(self, partition: int, copies: int = 1) -> bool:
        """Return whether copies of a partition may begin at this moment."""
        return self.copies_out[self.source(partition)] + copies <= COPIES_OUT_MAX

    def is_busy(self, node: str, partition: int, copies: int = 1) -> bool:
        """Return whether a copy of a partition to a node must wait for others. `copies`: how many begin together."""
        return self.copies_in[node] >= COPIES_IN_MAX or not self.may_send(partition, copies)
