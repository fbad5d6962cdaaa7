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
from rewind_cluster.planning.lead_label import has_no_lead_label, leader_candidates
from rewind_cluster.protocol.nodes import labels_with_hosts
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.quorum import majority

COPIES_IN_MAX = 1  # A node receives this many replicas at once. A second would only delay both.
COPIES_OUT_MAX = 2  # A node sends this many replicas at once, while it also reads for its followers and clients.


@dataclass(frozen=True, slots=True)
class Situation:
    """The controller's view of the cluster.

    Nodes are given by ID, and replicas as `(partition, replica ID)`.
    """

    map: ClusterMap
    control: Collection[str]  # The nodes that have a replica of partition 0.
    # How long each unresponsive node has been so, counted at most from this controller's election.
    unresponsive_us: Mapping[str, int] = field(default_factory=dict)
    # Each node's free disk space above its reserve. A node that has not reported it gets no replica.
    free_bytes: Mapping[str, int] = field(default_factory=dict)
    full: Collection[str] = ()  # The nodes that accept no data now.
    sizes: Mapping[int, int] = field(default_factory=dict)  # The bytes of one replica, by partition.
    caught_up: Collection[tuple[int, ReplicaId]] = ()  # The replicas that have nearly or fully caught up.
    lost: Collection[tuple[int, ReplicaId]] = ()  # The replicas that can never vote again.
    copy_rate: int = 0  # In bytes per second; 0 if no copy was observed.
    # The nodes that are not connected now, or whose feature level differs from the map's.
    unconfirmed: Collection[str] = ()
    broken_links: Collection[tuple[str, str]] = ()  # Pairs of other nodes that respond, but cannot reach each other.
    outdated: Collection[str] = ()  # The nodes that were reverted to a disk snapshot, by their last reports.


class Layout:
    """The placement of all partitions, and the replicas that each node holds.

    `placements` has each partition's intended nodes, the preferred leader first, and `hosted` is its inverse. `pinned`
    are the partitions that an operator has placed. A *successor* is the node designated to take over all replicas of a
    leaving node.

    `converged` has each partition's replica IDs, by node, as of its last completed move. `moving` are the partitions
    whose placement has changed since. A *copy* is the transfer of a partition's log to a new replica; `copies_in` and
    `copies_out` count those that each node is receiving and sending. `lost` has `(partition, node)` for each replica
    that can never vote again.
    """

    def __init__(self, situation: Situation, changes: Iterable[Change] = ()) -> None:
        cluster_map = situation.map
        self.situation = situation
        self.nodes = dict(cluster_map.nodes)
        self.settings = cluster_map.settings
        self.states = {node: cluster_map.state(node) for node in cluster_map.nodes}
        self.successors = {node: cluster_map.successor(node) for node in cluster_map.nodes}
        self.placements = {partition: cluster_map.placement(partition).nodes for partition in cluster_map.partitions}
        self.converged = {partition: cluster_map.converged(partition).replicas for partition in cluster_map.partitions}
        self.pinned = set(filter(cluster_map.is_pinned, cluster_map.partitions))
        self.free_bytes = dict(situation.free_bytes)
        self.hosted: dict[str, set[int]] = {node: set() for node in cluster_map.nodes}
        self.leader_counts = Counter(nodes[0] for nodes in self.placements.values())
        for partition, nodes in self.placements.items():
            for node in nodes:
                self.hosted[node].add(partition)
        self.without_majority = self._without_majority()
        self.moving: set[int] = set()
        self.incoming: dict[int, list[str]] = {}  # The nodes that are being given a replica, by partition.
        self.copies_in: Counter[str] = Counter()
        self.copies_out: Counter[str] = Counter()
        self._count_copies()
        self.lost = {
            (partition, node)
            for partition, lost in situation.lost
            if partition in self.placements
            for node, replica in cluster_map.placement(partition).replicas.items()
            if replica == lost
        }
        self.domains = self._domains()
        for change in changes:
            self.apply(change)

    def _without_majority(self) -> set[int]:
        """Return the partitions that can elect no leader, and so can change nothing until a node is back.

        A moving partition may already have other voters than the map shows. Only a leader reports replicas as caught
        up, so such a report proves that the partition has a majority.
        """
        situation = self.situation
        if not (situation.unresponsive_us or situation.unconfirmed or situation.lost):
            return set()
        led = {partition for partition, _ in situation.caught_up}.intersection(situation.map.moving)
        found = set()
        for partition in self.placements.keys() - led:
            replicas = self.converged[partition]
            intact = [node for node, replica in replicas.items() if (partition, replica) not in situation.lost]
            if sum(map(self.is_connected, intact)) < majority(len(replicas)):
                found.add(partition)
        return found

    def _count_copies(self) -> None:
        cluster_map = self.situation.map
        for partition in cluster_map.moving:
            self.moving.add(partition)
            known = set(cluster_map.converged(partition).replicas.values())
            intended = cluster_map.placement(partition).replicas
            incoming = [node for node, replica in intended.items() if replica not in known]
            self.incoming[partition] = incoming
            copied = [node for node in incoming if self._is_copy_progressing(partition, node, intended[node])]
            self.copies_in.update(copied)
            self.copies_out[self.source(partition)] += len(copied)

    def _is_copy_progressing(self, partition: int, node: str, replica: ReplicaId) -> bool:
        """Return whether a copy counts against the limits. A finished or stuck one must not block other copies."""
        situation = self.situation
        is_over = (partition, replica) in situation.caught_up or (partition, replica) in situation.lost
        is_stuck = partition in self.without_majority or not self.is_responsive(node) or node in situation.full
        return not is_over and not is_stuck

    def _domains(self) -> FailureDomains:
        return FailureDomains(self.settings.spread, labels_with_hosts(self.nodes.values()))

    def apply(self, change: Change) -> None:
        """Apply a change as if it had completed."""
        match change:
            case PlacementChange():
                self.leader_counts[self.placements[change.partition][0]] -= 1
                for node in self.placements[change.partition]:
                    self.hosted[node].discard(change.partition)
                for node in set(change.nodes).difference(self.placements[change.partition]):
                    self.free_bytes[node] = self.free_bytes.get(node, 0) - self.bytes_needed(change.partition)
                self.lost.difference_update((change.partition, node) for node in change.recreated)
                self.placements[change.partition] = tuple(change.nodes)
                self.leader_counts[change.nodes[0]] += 1
                for node in change.nodes:
                    self.hosted[node].add(change.partition)
            case StateChange():
                self.states[change.node] = change.state
                self.successors[change.node] = change.successor
            case SettingChange():
                self.settings = self.settings.change(change.name, change.value)
                self.domains = self._domains()
                if change == SettingChange("balance", "yes"):
                    self.pinned.clear()

    def complete_moves(self) -> None:
        """Treat all moves in flight as complete."""
        self.moving.clear()
        self.incoming.clear()
        self.copies_in.clear()
        self.copies_out.clear()

    def leader_order(self, partition: int) -> tuple[str, ...]:
        """Return a partition's nodes, the preferred leader first, without those that their label keeps from leading."""
        nodes = self.placements[partition]
        unlabelled = tuple(node for node in nodes if not has_no_lead_label(self.nodes.get(node)))
        if len(unlabelled) == len(nodes):
            return nodes
        candidates = leader_candidates(nodes, self.nodes, self.states.__getitem__)
        if set(unlabelled).isdisjoint(candidates):
            return nodes
        first = nodes[0] if nodes[0] in unlabelled else candidates[0]
        return (first, *(node for node in unlabelled if node != first))

    def source(self, partition: int) -> str:
        """Return the node that a partition is copied from: the first responsive one in order of leader preference."""
        nodes = self.situation.map.converged(partition).replicas
        return next((node for node in nodes if node not in self.situation.unresponsive_us), next(iter(nodes)))

    def is_responsive(self, node: str) -> bool:
        """Return whether a node is responsive."""
        return node not in self.situation.unresponsive_us

    def is_connected(self, node: str) -> bool:
        """Return whether a node is confirmed to be up. To a new controller, all nodes seem responsive at first."""
        return self.is_responsive(node) and node not in self.situation.unconfirmed

    def responsive_count(self, partition: int) -> int:
        """Return how many of a partition's nodes are responsive."""
        return sum(node not in self.situation.unresponsive_us for node in self.placements[partition])

    def receives(self, node: str, partition: int) -> bool:
        """Return whether a node's state allows a new replica. A drained one gets only those of its former self."""
        if self.states[node] is not NodeState.DRAINED:
            return self.states[node] is NodeState.ACTIVE
        name = self.nodes[node].name
        return any(self.successors[old] == node and self.nodes[old].name == name for old in self.placements[partition])

    def can_accept(self, node: str, partition: int) -> bool:
        """Return whether a node may be given a replica of a partition, now or when it is less busy."""
        return (
            self.receives(node, partition)
            and self.is_responsive(node)
            and partition not in self.hosted[node]
            and node not in self.situation.full
            and self.free_bytes.get(node, -1) >= self.bytes_needed(partition)
        )

    def targets(self, partition: int, node: str, *, same_domains: bool = False) -> list[str]:
        """Return the nodes that can take over a node's replica of a partition: only its successor, if it has one.

        With `same_domains`, a target must share no more failure domains with the other replicas than the node does.
        """
        successor = self.successors[node]
        if successor and partition not in self.hosted[successor]:
            return [successor] if self.can_accept(successor, partition) else []
        targets = [target for target in self.states if self.can_accept(target, partition)]
        if same_domains:
            others = [other for other in self.placements[partition] if other != node]
            shared_max = self.domains.shared(node, others)
            targets = [target for target in targets if self.domains.shared(target, others) <= shared_max]
        return targets

    def nodes_to_replace(self) -> set[str]:
        """Return the unresponsive nodes to replace now: those that are leaving, or have exceeded `replace-after`.

        If several active nodes are unresponsive, none of them is replaced, because the cause may be a network
        partition.
        """
        unresponsive = [node for node in self.situation.unresponsive_us if self.hosted.get(node)]
        to_replace = {node for node in unresponsive if self.states[node] is NodeState.LEAVING}
        active = [node for node in unresponsive if self.states[node] is NodeState.ACTIVE]
        limit = self.settings.replace_after_us
        if limit is not None and len(active) == 1 and self.situation.unresponsive_us[active[0]] >= limit:
            to_replace.add(active[0])
        return to_replace

    def free_nodes(self) -> list[str]:
        """Return the nodes that can receive a new copy now."""
        return [
            node
            for node, state in self.states.items()
            if state is NodeState.ACTIVE and self.is_responsive(node) and self.copies_in[node] < COPIES_IN_MAX
        ]

    def even_share(self) -> int:
        """Return the most replicas that an active node has under an even distribution."""
        active = sum(state is NodeState.ACTIVE for state in self.states.values())
        kept = sum(len(self.hosted[node]) for node, state in self.states.items() if state is NodeState.DRAINED)
        return -(-(sum(map(len, self.placements.values())) - kept) // max(active, 1))

    def bytes_needed(self, partition: int) -> int:
        """Return the disk space that a new replica needs: its size, plus a tenth for writes during the copy."""
        return self.situation.sizes.get(partition, 0) * 11 // 10

    def may_send(self, partition: int, copies: int = 1) -> bool:
        """Return whether copies of a partition may begin at this moment."""
        return self.copies_out[self.source(partition)] + copies <= COPIES_OUT_MAX

    def is_busy(self, node: str, partition: int, copies: int = 1) -> bool:
        """Return whether a copy of a partition to a node must wait for others. `copies`: how many begin together."""
        return self.copies_in[node] >= COPIES_IN_MAX or not self.may_send(partition, copies)
