"""The comparison of an outdated node's logs with their leaders', which precedes the discard of its data.

A directory that lacks a witnessed count is usually a snapshot, whose committed entries the leaders all have. But it can
also be the disk that a snapshot has replaced, and then has the only copy of the events since. Its replicas are stopped,
so they never meet a conflict. `log_comparison` says which entry decides.

A different digest or term marks the replica as diverged. So does a leader's log that ends before that entry, once the
others have been in sync for as long as a discard needs. A deposed leader cannot stay that short for so long.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from rewind_cluster.entry import Entry
from rewind_cluster.protocol.peer_messages import EntriesAre, FetchEntries, ReplicaReport
from rewind_node.network.peers import Link
from rewind_node.partition.log_comparison import LogComparison
from rewind_node.partition.repair import FETCH_REPEAT_US, Repair
from rewind_node.state import State

Leaders = Mapping[int, tuple[Link, ReplicaReport]]  # by partition: the link to its leader, and that leader's report


@dataclass(slots=True)
class _Comparison:
    """One log's comparison with one process, by its `nonce`."""

    nonce: bytes
    log: LogComparison
    ask_us: int = 0


class OutdatedLogs:
    """The stopped logs of an outdated node. `mark_diverged` stores the mark of one that differs from its leader's."""

    def __init__(self, state: State, mark_diverged: Callable[[Repair], None]) -> None:
        self._state = state
        self._mark_diverged = mark_diverged
        self._comparisons: dict[int, _Comparison] = {}

    def compare(self, leaders: Leaders) -> bool:
        """Ask the leaders for entries, and return whether each has confirmed that it has what is committed here."""
        state = self._state
        confirmed = [self._compare(repair, leaders) for repair in state.repairs.values()]
        return all(confirmed) and not state.replicas

    def _compare(self, repair: Repair, leaders: Leaders) -> bool:
        state, partition = self._state, repair.partition
        if repair.diverged or partition not in leaders:
            return False
        link, _ = leaders[partition]
        comparison = self._comparisons.get(partition)
        if comparison is None or comparison.nonce != link.nonce:  # Another process may have another history.
            log = LogComparison(state.store, partition, repair.committed)
            comparison = self._comparisons[partition] = _Comparison(link.nonce, log)
        index = comparison.log.index
        if index <= state.cluster_map.bootstrap_record.fork_index(partition):
            return True
        if comparison.ask_us <= state.now_us:
            comparison.ask_us = state.now_us + FETCH_REPEAT_US
            state.peers.send(link, FetchEntries(state.cluster_id, partition, repair.replica, index, index))
        return False

    def received(self, link: Link, message: EntriesAre, data: bytes) -> None:
        """Handle the first entry of an answer. Raises `ClusterError` if it is malformed."""
        state, partition, index = self._state, message.partition, message.first
        comparison, repair = self._comparisons.get(partition), state.repairs.get(partition)
        if comparison is None or repair is None or repair.diverged or comparison.nonce != link.nonce:
            return
        fork_index = state.cluster_map.bootstrap_record.fork_index(partition)
        asked = comparison.log.index
        if not message.verified or not fork_index < index <= asked:  # A short log answers with its end.
            return
        if comparison.log.differs(message, Entry.decode(data)):
            self._diverged(repair, index)
        elif comparison.log.index < asked:
            comparison.ask_us = 0

    def mark_longer(self, leaders: Leaders) -> None:
        """Mark the logs that are committed beyond the end of their leaders'. Those leaders must be known as current."""
        for partition, (_, row) in leaders.items():
            repair = self._state.repairs.get(partition)
            if repair and not repair.diverged and row.last_index < repair.committed:
                self._diverged(repair, row.last_index + 1)

    def _diverged(self, repair: Repair, index: int) -> None:
        repair.stop(index)
        self._mark_diverged(repair)
