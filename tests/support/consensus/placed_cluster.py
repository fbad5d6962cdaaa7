"""A cluster map with its controller, for placement tests. Moves finish in any order, without time or network."""

from collections import Counter
from random import Random
from typing import Any

from msgspec.structs import astuple

from rewind_cluster import feature_levels
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import Change, NodeState, PlacementChange, PlacementConverged
from rewind_cluster.planning.layout import COPIES_IN_MAX, COPIES_OUT_MAX, Situation
from rewind_cluster.planning.planner import next_changes
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.records import RecordKind, iterate_body

TERABYTE = 10**12
STEPS_MAX = 5000  # of a run: ten times what any of these clusters needs


def node(name: str, level: int = feature_levels.PROGRAM, node_id: str = "", **labels: str) -> NodeInfo:
    return NodeInfo(node_id or name, name, "h:1", "h:2", "h:3", labels, level)


class PlacedCluster:
    """Partition 0's log and map, and the state of the nodes as the controller sees it."""

    def __init__(self, *nodes: NodeInfo, partitions: int = 16, replicas: int = 3) -> None:
        self.map = ClusterMap(BootstrapRecord("cluster", partitions, replicas, nodes))
        self.silent: dict[str, int] = {}
        self.unconfirmed: set[str] = set()
        self.cuts: set[tuple[str, str]] = set()
        self.room: dict[str, int] = {}
        self.sizes: dict[int, int] = {}
        self.complete: set[Any] = set()  # pairs of partition and replica ID, as in `lost`
        self.lost: set[Any] = set()
        self.copies = 0
        self.write(*self.map.first_changes())

    def write(self, *changes: Change) -> int:
        """Log an entry and apply it; return its index."""
        index = self.map.index + 1
        for record in iterate_body(self.map.body(*changes)):
            self.map.apply(index, record.kind, record.payload)
        return index

    def join(self, *nodes: NodeInfo) -> None:
        for each in nodes:
            self.map.apply(self.map.index + 1, RecordKind.NODE, [astuple(each)])

    def settle(self, partition: int) -> None:
        self.write(PlacementConverged(partition, self.map.placement(partition).index))

    @property
    def situation(self) -> Situation:
        room = {each: self.room.get(each, TERABYTE) for each in self.map.nodes}
        known = {
            "unresponsive_us": self.silent,
            "free_bytes": room,
            "sizes": self.sizes,
            "unconfirmed": self.unconfirmed,
        }
        return Situation(self.map, (), **known, caught_up=self.complete, lost=self.lost, broken_links=self.cuts)

    def step(self) -> list[Change]:
        """Let the controller make its next changes, and check the invariants of each."""
        changes = next_changes(self.situation)
        for change in changes:
            if isinstance(change, PlacementChange):
                self._check(change)
        if changes:
            self.write(*changes)
        return changes

    def _check(self, place: PlacementChange) -> None:
        known = self.map.placement(place.partition).nodes
        added = set(place.nodes) - set(known)
        assert len(set(place.nodes)) == len(place.nodes)
        assert len(place.nodes) % 2 == 1
        assert all(self.map.state(each) is NodeState.ACTIVE and each not in self.silent for each in added)
        self.copies += len(added)

    def check_limits(self) -> None:
        """Assert that no node receives or sends more replicas at once than the limits allow."""
        into: Counter[str] = Counter()
        out: Counter[str] = Counter()
        for partition in self.map.moving:
            old = self.map.converged(partition)
            added = set(self.map.placement(partition).nodes) - set(old.nodes)
            into.update(added)
            out[next(each for each in old.nodes if each not in self.silent)] += len(added)
        assert max(into.values(), default=0) <= COPIES_IN_MAX
        assert max(out.values(), default=0) <= COPIES_OUT_MAX

    def run(self, random: Random) -> None:
        """Run until the controller has no more changes and all moves have finished."""
        for _ in range(STEPS_MAX):
            changes = self.step()
            self.check_limits()
            moving = self.map.moving
            if moving and (not changes or random.random() < 0.5):
                self.settle(random.choice(moving))
            if not changes and not moving:
                return
        raise AssertionError("placement does not converge")

    def replicas(self) -> Counter[str]:
        return Counter(each for partition in self.map.partitions for each in self.map.placement(partition).nodes)

    def leads(self) -> Counter[str]:
        return Counter(self.map.placement(partition).nodes[0] for partition in self.map.partitions)
