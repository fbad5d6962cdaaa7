"""The invariant of `gone_before`: no disk of the cluster has an event that was deleted before it."""

from collections import Counter
from typing import TYPE_CHECKING

from histories.uncompacted import deleted_by, events_of
from rewind_cluster.deletion.erasure import ERASED_ID
from rewind_cluster.errors import DamagedError
from rewind_node.partition.data_partition import DataPartition
from rewind_node.placement.deletion_progress import pending_since
from rewind_node.state import State

if TYPE_CHECKING:
    from simulator.host import Host
    from simulator.world import World

NOT_GONE = "deleted data after gone_before"


class GoneChecker:
    """A checker that searches all disks whenever a leader's answer changes. `problem` describes the first find."""

    def __init__(self, world: "World") -> None:
        self.problem = ""
        self._world = world
        self._answers: dict[tuple[str, int], tuple[int, int]] = {}

    def check(self, host: "Host") -> None:
        """Check the answers that a host would give for the partitions that it leads."""
        state = host.node.state if host.node is not None else None
        for replica in state.replicas.values() if state is not None else ():
            if isinstance(replica, DataPartition) and replica.index.snapshots.row.last_deletion and replica.leading:
                since = pending_since(state, replica)
                key, answer = (
                    (state.cluster_id, replica.partition),
                    (since, 0 if since else replica.index.snapshots.row.last_deletion),
                )
                if replica.is_complete and self._answers.get(key) != answer:
                    self._answers[key] = answer
                    self._search(state, replica, self._deleted_ids(state, replica, since))

    def _deleted_ids(self, state: State, replica: DataPartition, since: int) -> set[bytes]:
        """Return the IDs of the events that were deleted before `since`, or at any time if that is 0."""
        try:
            history = self._world.uncompacted._history(replica.raft.log.entry(replica.applied).digest)
        except DamagedError:
            return set()
        deleted = deleted_by([entry for entry in history if not since or entry.timestamp < since])
        contexts = {context for context, at in state.map.deleted_at.items() if not since or at < since}
        gone, live = set(), {ERASED_ID}
        for entry in history:
            for key, event in events_of(entry).items():
                is_gone = key in deleted.removed or key in deleted.erased or entry.context in contexts
                (gone if is_gone else live).add(event.id)
        return gone - live  # A retry after the retention may write an event again.

    def _search(self, state: State, replica: DataPartition, ids: set[bytes]) -> None:
        if not ids:
            return
        self._world.tally["searches for deleted data"] += 1
        hosts = [host for host in self._world.hosts if host.node_id in state.map.nodes]
        disks = Counter(host.node_id for host in hosts)
        for host in hosts:
            content = host.engine.all_bytes() if disks[host.node_id] == 1 else b""  # The promise covers no clones.
            if not self.problem and any(each in content for each in ids):
                self.problem = f"{host.name} has an event of partition {replica.partition} that counts as gone"
