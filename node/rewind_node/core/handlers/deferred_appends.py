"""Appends whose validation waits for the disk; see `rewind_node.storage.base.page_cache`.

A connection's later batches for the same partition wait behind such a batch, which keeps a session's order. When a
batch goes on, it passes all checks again, including those of leader, epoch and deadline. So to its client it is a
message that was slow on its way, and it may be dropped with its connection like one.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice

from rewind_cluster.batches import AppendRun
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import AppendBatch, Code
from rewind_node.network.clients import Client, SendEpoch
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State
from rewind_node.storage.base.errors import NotCachedError
from rewind_node.storage.base.page_cache import WAITING

DEFERRED_BYTES_MAX = 64 * 1024 * 1024  # per node; beyond that, the largest queue is refused as `OVERLOADED`
RUN_BYTES, PART_BYTES = 2048, 512  # the memory of a decoded run and of each of its parts, besides their text

# It handles a batch, and returns the runs that have to wait.
Submit = Callable[[Client, AppendBatch, Sequence[AppendRun]], Sequence[AppendRun]]


def memory_of(runs: Sequence[AppendRun], message_bytes: int) -> int:
    """Return about how many bytes a batch takes while it waits."""
    return message_bytes + RUN_BYTES + sum(RUN_BYTES + PART_BYTES * len(run.streams) for run in runs)


@dataclass(slots=True)
class _Batch:
    """The rest of a batch. `stored` has the contexts and streams whose versions are on disk."""

    header: AppendBatch
    runs: Sequence[AppendRun]
    size: int
    stored: list[tuple[int, str]]
    unread: deque[tuple[int, str]]  # those that are not loaded yet
    arrived_us: int


@dataclass(slots=True, eq=False)
class _Queue:
    """The batches of one connection for one partition."""

    batches: deque[_Batch] = field(default_factory=deque)
    size: int = 0


class DeferredAppends:
    """The deferred batches of a node, in `queues` by client and partition."""

    def __init__(self, state: State, submit: Submit) -> None:
        self.queues: dict[tuple[Client, int], _Queue] = {}
        self._state = state
        self._submit = submit
        self._size = 0

    def add(self, client: Client, header: AppendBatch, runs: Sequence[AppendRun], message_bytes: int) -> None:
        """Queue the rest of a batch."""
        stored = []
        if (leader := self._leader(header.partition)) is not None:
            streams = [stream for run in runs for stream in run.streams]
            stored = [(header.context, each) for each in leader.index.streams.only_stored(header.context, streams)]
        size = memory_of(runs, message_bytes)
        queue = self.queues.setdefault((client, header.partition), _Queue())
        queue.batches.append(_Batch(header, runs, size, stored, deque(stored), self._state.now_us))
        queue.size += size
        self._size += size
        while self._size > DEFERRED_BYTES_MAX:
            self._refuse(*max(self.queues, key=lambda key: self.queues[key].size))

    def _refuse(self, client: Client, partition: int) -> None:
        refusal = Code.OVERLOADED, "too many appends wait for this node's disk; retry later"
        while (client, partition) in self.queues:
            batch = self._pop(client, partition)
            client.refuse_epoch(partition, batch.header.epoch)
            send_epoch = SendEpoch(client, partition, batch.header.session, batch.header.epoch)
            self._state.outbox.refuse(send_epoch, batch.runs, refusal, refusal)

    def client_gone(self, client: Client) -> None:
        """Drop the batches of a connection whose state has ended, perhaps because its user's access has."""
        for key in [key for key in self.queues if key[0] is client]:
            while key in self.queues:
                self._pop(*key)

    def _pop(self, client: Client, partition: int) -> _Batch:
        """Remove a queue's first batch, and the queue with its last."""
        queue = self.queues[client, partition]
        batch = queue.batches.popleft()
        queue.size -= batch.size
        self._size -= batch.size
        if not queue.batches:
            del self.queues[client, partition]
        if isinstance(replica := self._state.replicas.get(partition), DataPartition):
            for key in batch.stored:
                replica.index.streams.segments.unload_last_row(*key)
        return batch

    def resume(self, client: Client, partition: int) -> None:
        """Submit the batches of a queue in order, until one has to wait again."""
        while (queue := self.queues.get((client, partition))) is not None and self._is_read(queue):
            first = queue.batches[0]
            client.deferred_us = first.arrived_us
            first.runs = self._submit(client, first.header, first.runs)
            client.deferred_us = 0
            if first.runs:
                return
            self._pop(client, partition)

    def _is_read(self, queue: _Queue) -> bool:
        """Read the versions that the first batch needs, many at once; return False while that waits for the disk."""
        first, cache = queue.batches[0], self._state.store.engine.cache
        leader = self._leader(first.header.partition)
        if not first.unread or leader is None or first.header.deadline_us < self._state.now_us:
            return True

        def load(key: tuple[int, str]) -> None:
            with suppress(DamagedError):  # The validation will find it too.
                leader.index.streams.segments.load_last_row(*key)

        def read() -> None:
            try:
                cache.read_each(load, first.unread)
            except NotCachedError:
                cache.look_ahead(load, chain.from_iterable(each.unread for each in islice(queue.batches, 1, None)))
                raise

        return cache.attempt(queue, read, urgent=True) is not WAITING

    def _leader(self, partition: int) -> DataPartition | None:
        replica = self._state.replicas.get(partition)
        return replica if isinstance(replica, DataPartition) and replica.leading else None
