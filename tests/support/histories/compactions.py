"""The check of running replicas against the uncompacted logs, after their turns and at the end of a run."""

from collections.abc import Iterable, Iterator

from histories.uncompacted import BROKEN_LOG, WRONG_STATE, Problem, UncompactedLogs
from rewind_cluster.errors import DamagedError
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.replica import Replica


class CompactionChecker:
    """A checker that examines a replica whenever it has compacted, become complete, or been loaded again.

    `problems` has the first description of each kind of problem. `compactions` counts the finished ones.
    """

    def __init__(self, logs: UncompactedLogs) -> None:
        self.problems: dict[str, str] = {}
        self.compactions = 0
        self._logs = logs
        self._seen: dict[tuple[object, int], tuple[DataPartition, int, int, bool]] = {}

    def check(self, replicas: Iterable[Replica], where: str, *, may_be_corrupt: bool, always: bool = False) -> None:
        """Check those of a node's replicas that have changed, or with `always` all of them."""
        for replica in replicas:
            if not isinstance(replica, DataPartition):
                continue
            if not replica.index.snapshots.row.last_deletion and not replica.raft.log.horizon:
                continue
            try:
                problems = list(self._check(replica, always=always))
            except DamagedError as error:
                problems = [] if may_be_corrupt else [(BROKEN_LOG, str(error))]
            for kind, text in problems:
                self.problems.setdefault(kind, f"partition {replica.partition} on {where}: {text}")

    def _check(self, replica: DataPartition, *, always: bool) -> Iterator[Problem]:
        row, key = replica.index.snapshots.row, (replica.store.engine, replica.partition)
        before = self._seen.get(key)
        now = self._seen[key] = replica, replica.compacted, row.horizon, replica.is_complete
        self.compactions += before is not None and before[0] is replica and before[1] < replica.compacted
        if problem := replica.index.snapshots.problem:
            yield WRONG_STATE, f"it fails a self-check, because {problem}"
        if replica.leading and replica.applied < max(row.horizon, replica.raft.log.horizon):
            yield WRONG_STATE, f"it leads at entry {replica.applied}, before its horizon"
        if (always or now != before) and (replica.compacted or row.horizon):
            logs = self._logs.of(replica.partition)
            yield from logs.check_log(replica.store, replica.partition, replica.compacted)
            if replica.is_complete and replica.applied:
                yield from logs.check_state(replica.index, replica.raft.log.entry(replica.applied).digest)
