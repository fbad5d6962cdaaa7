"""The index writer, which gives long checkpoints and merges of the stream index the time that a node can spare.

A replica writes its index in step with the rows that it applies, and otherwise a few hundred rows with each
maintenance. That suffices under load. But a quiet node would need hours for a large merge.
"""

from typing import ClassVar

from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State

SLICE_ROWS = 4096  # Merging so many takes a few milliseconds, and their blocks fit into one record of the journal.
DELAY_US = 1_000_000  # Shorter work is left to the replica's own turns, so that it costs no further commits.


class IndexWriter:
    """A job of the throttle that grants slices to the replicas with pending index work, in turn."""

    needs_commit: ClassVar[bool] = True

    def __init__(self, state: State) -> None:
        self._state = state
        self._since_us: dict[int, int] = {}  # by partition, since when its replica has had pending work
        self._due: list[int] = []

    @property
    def is_due(self) -> bool:
        """Whether a replica has had pending work for `DELAY_US`."""
        return bool(self._due)

    is_active = is_due

    def poll(self) -> None:
        """Find the replicas that need slices; called ten times a second."""
        now_us = self._state.now_us
        self._since_us = {each: self._since_us.get(each, now_us) for each in self._state.replicas if self._busy(each)}
        due = [partition for partition, since_us in self._since_us.items() if now_us - since_us >= DELAY_US]
        self._due = [*dict.fromkeys([*self._due, *due])]

    def work(self, *, wait: bool) -> bool:
        """Grant the next replica a slice, which it does in this turn, and return whether there was one."""
        while self._due and not wait:
            if replica := self._busy(self._due.pop(0)):
                self._due.append(replica.partition)
                replica.index.extra_rows = SLICE_ROWS
                replica.request_turn()
                return True
        return False

    def _busy(self, partition: int) -> DataPartition | None:
        replica = self._state.replicas.get(partition)
        return replica if isinstance(replica, DataPartition) and replica.index.has_pending_work else None
