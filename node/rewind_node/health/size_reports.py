"""Size reports, by which every node learns the stored bytes of limited contexts; see `state.stored_bytes`.

A leader reports a change in the next *round*, of which there are ten a second. With many limits and partitions, each
round covers only some of the partitions, so that no turn is long.

So a context can exceed its limit by a second's writes, and 1,000 limited contexts add a second for every 20 partitions.
After a restart of all nodes, a full context may accept appends until the leaders have reported.
"""

from rewind_cluster.protocol.peer_messages import PeerSizes, SizesReport
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State

# A round has about this many sizes in the whole cluster. Adding them up takes a millisecond or two.
ROUND_SIZES_MAX = 2048
REPEAT_ROUNDS = 10  # Unchanged sizes are repeated, for nodes that have restarted or missed them.


class SizeReporter:
    """Sends the sizes in the partitions that this node leads."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._contexts: set[int] = set()
        self._round = 0

    def map_changed(self) -> None:
        """Find the contexts to report."""
        limited = self._state.cluster_map.limited_contexts
        self._contexts = {context for context, limits in limited.items() if limits.max_bytes}

    def work(self) -> None:
        """Do a round."""
        state = self._state
        if not self._contexts:
            state.stored_bytes.clear()
            return
        self._round += 1
        partitions = state.cluster_map.partitions
        stride = -(-len(self._contexts) * len(partitions) // ROUND_SIZES_MAX)
        cycle, offset = divmod(self._round, stride)
        repeats = cycle % max(1, REPEAT_ROUNDS // stride) == 0
        reports = filter(None, map(self._report, partitions[offset::stride]))
        if due := [report for report in reports if state.stored_bytes.record(report) or repeats]:
            for link in state.peers.primary_links:
                state.peers.send(link, PeerSizes(state.cluster_id, due))

    def _report(self, partition: int) -> SizesReport | None:
        replica = self._state.replicas.get(partition)
        if type(replica) is not DataPartition or not replica.leading:
            return None
        if replica.raft.log.term_at(replica.applied) != replica.raft.term:
            return None  # Its count lacks entries of earlier leaders.
        sizes = replica.index.sizes.bytes
        return SizesReport(partition, replica.raft.term, {each: sizes[each] for each in sizes.keys() & self._contexts})
