"""The workload of deletion runs: clients that append to a few streams, delete from them, set retention, and read."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from histories.deleting import DeletionHistory, Observation, Write
from histories.deletion_model import View, Visible

from rewind.core import request_types
from rewind.core.append import Append
from rewind.core.request_types import ReadConsistency
from rewind.core.requests import Call
from rewind.core.rows import Filter
from rewind.engine.calls import Calls
from rewind.errors import EventsDeleted, OutcomeUnknown, WrongExpectedVersion
from rewind.events import ANY
from rewind_cluster.columns import Events
from rewind_cluster.control_records import Retention
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from simulator.clients.client_machine import ClientMachine
from simulator.randomness import source
from simulator.world import World

CONTEXT = "forgetful"
STREAMS = ("cart-1", "cart-2", "cart-3", "cart-4", "cart-5")
PAUSE_US = (1_000, 60_000)
TIMEOUT_US = 2_000_000
LARGE = 1 << 20
POLICIES = ((0, 3), (0, 12), (300_000, 0), (1_000_000, 6), (0, 0))


class Deleters:
    """The clients of one run, and their history by partition."""

    def __init__(self, world: World, until_us: int) -> None:
        self.histories: defaultdict[int, DeletionHistory] = defaultdict(DeletionHistory)
        self.policies: list[Retention] = []
        self._world = world
        self._until_us = until_us
        self._random = source(world.seed, "deleters")
        self._calls: dict[object, Calls] = {}  # Each client core that has opened the context has one.
        self._versions = dict.fromkeys(STREAMS, 0)  # These are the versions that were seen last, by any client.
        self._floors: defaultdict[int, int] = defaultdict(int)
        for machine in world.clients:
            world.at(500_000, self._act, machine)

    def _act(self, machine: ClientMachine) -> None:
        """Begin a random call, and schedule the next without waiting for it."""
        random, world = self._random, self._world
        if world.now_us >= self._until_us:
            return
        world.at(world.now_us + random.randint(*PAUSE_US), self._act, machine)
        calls = self._calls.get(machine.core)
        if calls is None:
            self._open(machine)
            return
        actions = (self._append, self._delete, self._read_stream, self._read_range, self._list, self._set_retention)
        call, on_done = random.choices(actions, (10, 3, 5, 3, 1, 0.5))[0](calls, random.choice(STREAMS))
        machine.on_done(call, on_done)
        machine.start(call)

    def _open(self, machine: ClientMachine) -> None:
        core = machine.core

        def opened(call: Call) -> None:
            if call.error is None:
                calls = self._calls[core] = Calls(core.routing, TIMEOUT_US)
                calls.open_context(call.result, core.cluster_id)
                self.policies = self.policies or [Retention(call.result.number)]

        if core.routing.slots is not None:
            request = request_types.create_context(CONTEXT, TIMEOUT_US, ordered=False)
            machine.on_done(request, opened)
            machine.start(request)

    def _observer(self, partition: int, *, fresh: bool = True) -> Callable[[str, Callable[[View], bool]], None]:
        """Return the function that records the answer to a call that begins now."""
        replicas = (self._world.replica(host, partition) for host in self._world.hosts)
        self._floors[partition] = max([self._floors[partition], *(each.raft.commit for each in replicas if each)])
        floor = self._floors[partition] if fresh else 0
        return lambda text, fits: self.histories[partition].observations.append(Observation(floor, text, fits))

    # Writes.

    def _append(self, calls: Calls, stream: str, deletion: DeletionRequest | None = None) -> tuple[Call, Any]:
        partition, event_id = calls.partition_of(stream), self._random.randbytes(16)
        write = Write(stream, event_id, self._random.choice((ANY, ANY, self._versions[stream], 0)), deletion)
        content = (deletion.tombstone.value, deletion.tombstone_data) if deletion else ("Added", event_id[:4])
        events = Events(event_id, content[:1], content[1:], None)
        append = Append(((stream, write.expected, events),), 100, partition, calls.origin, TIMEOUT_US)
        append.deletion = deletion
        self.histories[partition].writes.append(write)
        return append, partial(self._written, write, self._observer(partition))

    def _delete(self, calls: Calls, stream: str) -> tuple[Call, Any]:
        version = self._random.randint(1, self._versions[stream] + 2)
        requests = (
            (Tombstone.DELETED,),
            (Tombstone.TRUNCATED, version),
            (Tombstone.ERASED, 1, [version]),
            (Tombstone.ERASED,),
        )
        return self._append(calls, stream, DeletionRequest(*self._random.choice(requests)))

    def _written(self, write: Write, observe: Any, call: Call) -> None:
        stream, error = write.stream, call.error
        if error is None:
            write.version = self._versions[stream] = call.result.version
            return
        write.is_refused = not isinstance(error, OutcomeUnknown)
        if isinstance(error, WrongExpectedVersion):
            self._versions[stream] = error.actual
            is_too_short = write.deletion is not None and error.actual < write.deletion.version_needed
            is_justified = write.expected not in (ANY, error.actual) or is_too_short

            def had_version(view: View) -> bool:
                return view.version(stream) == error.actual or (stream, error.actual) in view.within_entry

            observe(f"{write}: {error}", lambda view: is_justified and had_version(view))
        elif isinstance(error, EventsDeleted):

            def is_missing(view: View) -> bool:
                is_left = any(each.version == write.expected + 1 and each.data for each in view.stream(stream))
                return view.version(stream) > write.expected and not is_left

            observe(f"{write}: {error}", is_missing)

    def _set_retention(self, calls: Calls, _stream: str) -> tuple[Call, Any]:
        policy = Retention(calls.origin.context, *self._random.choice(POLICIES))
        self.policies.append(policy)
        return request_types.set_retention(CONTEXT, policy.max_age_us, policy.max_events, TIMEOUT_US), lambda _: None

    # Reads.

    def _read_stream(self, calls: Calls, stream: str) -> tuple[Call, Any]:
        partition, fresh = calls.partition_of(stream), self._random.random() < 0.5
        observe = self._observer(partition, fresh=fresh)

        def read(call: Call) -> None:
            if (chunk := call.result) is not None:
                events, first = _visible(chunk.events), chunk.events[0].version if chunk.events else 1
                is_whole = (chunk.first_version, chunk.more) == (first, False)
                observe(f"{stream} has {chunk}", lambda view: is_whole and view.stream(stream) == events)

        where = calls.origin, partition, stream, ReadConsistency(fresh, 0), TIMEOUT_US
        return request_types.read_chunk(*where, after=0, count_max=LARGE, bytes_max=LARGE, reverse=False), read

    def _read_range(self, calls: Calls, stream: str) -> tuple[Call, Any]:
        partition, fresh = calls.partition_of(stream), self._random.random() < 0.5
        observe = self._observer(partition, fresh=fresh)

        def read(call: Call) -> None:
            if (found := call.result) is not None:
                events = _visible(found.rows.events())[::-1]

                def fits(view: View) -> bool:
                    within = [each for each in view.events if each.position > found.through]
                    return (view.expired, within) == (found.expired, events)

                observe(f"{events} follow {found.through}, and {found.expired} has expired", fits)

        where = calls.origin, partition, ReadConsistency(fresh, 0), TIMEOUT_US, Filter()
        return request_types.read_range(*where, after=None, count_max=LARGE, bytes_max=LARGE, reverse=True), read

    def _list(self, calls: Calls, stream: str) -> tuple[Call, Any]:
        partition = calls.partition_of(stream)
        observe = self._observer(partition)

        def listed(call: Call) -> None:
            if call.result is not None:
                observe(f"the streams are {call.result.names}", lambda view: view.names() == call.result.names)

        where = calls.origin, partition, "", ReadConsistency(fresh=True, at_least=0), TIMEOUT_US
        return request_types.list_streams(*where, after=None, count_max=LARGE), listed


def _visible(events: Any) -> list[Visible]:
    return [Visible(event.position, event.stream, event.version, event.data) for event in events]
