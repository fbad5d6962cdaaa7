"""Held appends: those that wait until their context has paid its debt; see `rewind_node.partition.appends.limiter`.

A *writer* is one connection's appends to one partition and context. Its runs stay in order, and the writers of a
context take turns. A held run is not validated yet and holds no lock, so to its client it is a slow message.

A client without an answer cannot know whether its append was written. So a run is refused after half of its remaining
time, and an attempt that is in doubt takes along the runs that are held before it.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rewind_cluster.batches import FRAMES_PER_RUN, AppendRun
from rewind_cluster.protocol.client_messages import AppendBatch, Limit
from rewind_cluster.raft.options import FOREVER_US
from rewind_node.core.handlers.deferred_appends import memory_of
from rewind_node.network.clients import Client
from rewind_node.network.frames import Frames
from rewind_node.partition.appends.limiter import is_exempt
from rewind_node.state import State

HELD_BYTES_MAX = 64 * 1024 * 1024  # per node; beyond that, a writer of the context that holds most is refused
COMMIT_US = 500_000  # No run is held this close to its deadline, so that there is time to commit it and to answer.
RELEASED_RUNS_MAX = 64  # A turn releases about this many, so that lifting a limit does not stall the loop.

Writer = tuple[Client, int]  # a connection and a partition
PassOn = Callable[[Client, AppendBatch, Sequence[AppendRun], int], None]  # The number is the size of the runs' frames.


class _Held(NamedTuple):
    header: AppendBatch
    run: AppendRun
    message_bytes: int
    arrived_us: int
    until_us: int


@dataclass(slots=True)
class _Queue:
    """The held runs of one context. None has to be refused before `expiry_us`."""

    writers: OrderedDict[Writer, deque[_Held]] = field(default_factory=OrderedDict)
    size: int = 0
    expiry_us: int = FOREVER_US


class HeldAppends:
    """The held runs of a node, in `queues` by context. `release` is due at `due_us`."""

    def __init__(self, state: State, pass_on: PassOn) -> None:
        self.queues: dict[int, _Queue] = {}
        self.due_us = FOREVER_US
        self._state = state
        self._limiter = state.limiter
        self._pass_on = pass_on
        self._size = 0
        self._lost_partitions: set[int] = set()

    def add(self, client: Client, header: AppendBatch, runs: Sequence[AppendRun], frames: Frames) -> None:
        """Pass on the runs of a batch that need not wait, and hold or refuse the others."""
        context, writer, now_us = header.context, (client, header.partition), self._state.now_us
        until_us = min((now_us + header.deadline_us) // 2, header.deadline_us - COMMIT_US)
        last_in_doubt = max((number for number, run in enumerate(runs) if run.open), default=-1)
        while last_in_doubt >= 0 and self._runs(context, writer):
            self._release_first(context, writer)
        for number, run in enumerate(runs):
            size = sum(map(len, frames[FRAMES_PER_RUN * number : FRAMES_PER_RUN * (number + 1)]))
            if client.is_closed:  # An earlier run was malformed.
                return
            if number > last_in_doubt and self._must_wait(client, header, run):
                self._hold(context, writer, _Held(header, run, size, now_us, until_us))
            else:
                self._pass_on(client, header, [run], size)
        if until_us <= now_us:
            self._end_wait(context, writer)
        while self._size > HELD_BYTES_MAX:
            largest = max(self.queues, key=lambda each: self.queues[each].size)
            self._end_wait(largest, next(reversed(self.queues[largest].writers)))

    def _must_wait(self, client: Client, header: AppendBatch, run: AppendRun) -> bool:
        if self._runs(header.context, (client, header.partition)):
            return True
        if is_exempt(run) or client.is_epoch_limited(header) or not self._leads(header.partition):
            return False
        return header.context in self.queues or self._has_debt(header.context)

    def _has_debt(self, context: int) -> bool:
        return self._limiter.paid_us(context) > self._state.now_us

    def _leads(self, partition: int) -> bool:
        replica = self._state.replicas.get(partition)
        return replica is not None and replica.leading

    def _runs(self, context: int, writer: Writer) -> Sequence[_Held]:
        return self.queues[context].writers.get(writer, ()) if context in self.queues else ()

    def _hold(self, context: int, writer: Writer, held: _Held) -> None:
        queue, size = self.queues.setdefault(context, _Queue()), memory_of([held.run], held.message_bytes)
        queue.writers.setdefault(writer, deque()).append(held)
        queue.size += size
        self._size += size
        queue.expiry_us = min(queue.expiry_us, held.until_us)
        self.due_us = min(self.due_us, self._limiter.paid_us(context))

    def _pop(self, context: int, writer: Writer) -> _Held:
        """Remove a writer's first run, and put the writer last."""
        queue = self.queues[context]
        runs = queue.writers.pop(writer)
        held = runs.popleft()
        if runs:
            queue.writers[writer] = runs
        elif not queue.writers:
            del self.queues[context]
        size = memory_of([held.run], held.message_bytes)
        queue.size -= size
        self._size -= size
        self._state.metrics.contexts[context].held_us += (self._state.now_us - held.arrived_us) * held.run.append_count
        return held

    def _release_first(self, context: int, writer: Writer) -> None:
        held = self._pop(context, writer)
        writer[0].deferred_us = self._state.now_us  # The wait is the context's own, and no part of the node's latency.
        self._pass_on(writer[0], held.header, [held.run], held.message_bytes)
        writer[0].deferred_us = 0

    def _end_wait(self, context: int, writer: Writer) -> None:
        """Refuse a writer's held runs, or release them if the rate is lifted."""
        client, partition = writer
        while self._runs(context, writer):
            if self._limiter.rate(context):
                header, run, *_ = self._pop(context, writer)
                send_epoch = client.send_epoch(partition, header.session, header.epoch)
                self._limiter.refuse(send_epoch, context, [run], Limit.RATE)
            else:
                self._release_first(context, writer)

    def release(self) -> None:
        """Pass on the runs that have waited for a debt that is paid, or at a replica that no longer leads."""
        if self._lost_partitions:
            lost, self._lost_partitions = self._lost_partitions, set()
            for context, writer in self._all_writers():
                while writer[1] in lost and self._runs(context, writer):
                    self._release_first(context, writer)
        due = [context for context in self.queues if not self._has_debt(context)]
        for context in due:
            for _ in range(-(-RELEASED_RUNS_MAX // len(due))):
                if context not in self.queues or self._has_debt(context):
                    break
                self._take_turn(context, next(iter(self.queues[context].writers)))
        self.due_us = min(map(self._limiter.paid_us, self.queues), default=FOREVER_US)

    def _take_turn(self, context: int, writer: Writer) -> None:
        if self._runs(context, writer)[0].until_us < self._state.now_us:
            self._end_wait(context, writer)
            return
        self._release_first(context, writer)
        while (runs := self._runs(context, writer)) and is_exempt(runs[0].run):
            self._release_first(context, writer)

    def expire(self) -> None:
        """Refuse the writers with a run that has waited for too long; called ten times a second."""
        now_us = self._state.now_us
        for context, queue in [each for each in self.queues.items() if each[1].expiry_us <= now_us]:
            expiries = {writer: min(held.until_us for held in runs) for writer, runs in queue.writers.items()}
            queue.expiry_us = min((each for each in expiries.values() if each > now_us), default=FOREVER_US)
            for writer, expiry_us in expiries.items():
                if expiry_us <= now_us:
                    self._end_wait(context, writer)

    def map_changed(self) -> None:
        """Release in the next turn what a new rate allows."""
        if self.queues:
            self.due_us = 0

    def leadership_ended(self, partition: int) -> None:
        """Release a partition's runs in the next turn, so that their clients are sent to the new leader."""
        if self.queues:
            self._lost_partitions.add(partition)
            self.due_us = 0

    def client_gone(self, client: Client) -> None:
        """Drop the runs of a connection whose state has ended, perhaps because its user's access has."""
        for context, writer in self._all_writers():
            while writer[0] is client and self._runs(context, writer):
                self._pop(context, writer)

    def _all_writers(self) -> list[tuple[int, Writer]]:
        return [(context, writer) for context, queue in self.queues.items() for writer in queue.writers]
