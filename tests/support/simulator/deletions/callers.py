"""The appends, deletions and reads of one client in a deletion run. `call_checks` checks what they record."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from histories.deletion_model import View, visible
from msgspec.structs import replace

from rewind.calls import deleting
from rewind.calls.calls import Calls
from rewind.calls.erasing_fields import FieldErasure
from rewind.calls.group_admin import replay_parked
from rewind.core.appends.append import Append
from rewind.core.base import request_types
from rewind.core.base.request_types import ReadConsistency
from rewind.core.base.requests import Call, Request
from rewind.core.base.rows import Filter
from rewind.errors import (
    ContextNotFound,
    EventsDeleted,
    GroupBehind,
    InvalidArgument,
    OutcomeUnknown,
    RewindError,
    WrongExpectedVersion,
)
from rewind.events import ALL, ANY, NO_STREAM, Context
from rewind.queries import Match
from rewind.tracing import Tracing
from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.protocol.client_messages import Failed
from rewind_cluster.wire import ENCODER
from rewind_node.partition.applied.group_state import GroupState
from simulator.clients.client_machine import ClientMachine
from simulator.deletions.call_checks import CallHistory, Observation, Write
from simulator.deletions.commits import Commits
from simulator.deletions.plans import TYPES
from simulator.host import Host
from simulator.plan import Operation, Shape
from simulator.randomness import source

CONTEXT = "forgetful"
TIMEOUT_US = 2_000_000
DELETION_TIMEOUT_S = 0.6  # An unforced deletion polls the groups for so long.
AGAIN_US = 100_000
REPEAT_US = (0, 20_000, 100_000)
LARGE = 1 << 20

Observe = Callable[[str, Callable[[View], bool]], None]


@dataclass(slots=True)
class Shared:
    """The records of all clients. `histories` is by context and partition, and `versions` by context and stream."""

    commits: Commits
    histories: defaultdict[tuple[int, int], CallHistory] = field(default_factory=lambda: defaultdict(CallHistory))
    versions: defaultdict[tuple[int, str], int] = field(default_factory=lambda: defaultdict(int))
    dropped: set[int] = field(default_factory=set)  # Some client has begun to delete these contexts.
    surprises: list[str] = field(default_factory=list)


class Caller:
    """One client machine's use of the context. `calls` is None while the context is not open."""

    def __init__(
        self, machine: ClientMachine, shared: Shared, *, ordered: bool = False, tracing: Tracing | None = None
    ) -> None:
        self.machine = machine
        self.shared = shared
        self.world = machine.world
        self.calls: Calls | None = None
        self.in_flight = 0
        self._is_ordered = ordered
        self._tracing = tracing
        self._context: Context | None = None
        self._waiting: list[Callable[[Calls], None]] = []
        self._random = source(self.world.seed, f"events of {machine.name}")
        self._requests = count(1)

    @property
    def busy(self) -> bool:
        """Whether a call is in flight or waits for the context."""
        return bool(self.in_flight or self._waiting)

    def restarted(self) -> None:
        """Forget all calls, because the machine's program was killed."""
        self.calls, self.in_flight, self._waiting = None, 0, []

    def later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay, unless the program is killed first."""
        core = self.machine.core
        self.world.at(self.world.now_us + delay_us, lambda: action() if core is self.machine.core else None)

    def start(self, call: Call, done: Callable[[Call], None]) -> None:
        """Start a call."""
        calls = self.calls

        def ended(_: Call) -> None:
            self.in_flight -= 1
            if isinstance(call.error, ContextNotFound) and calls is self.calls:
                self.calls = None
            done(call)

        self.in_flight += 1
        self.machine.on_done(call, ended)
        self.machine.start(call)

    def with_context(self, action: Callable[[Calls], None]) -> None:
        """Run an action once the context is open."""
        if self.calls is not None:
            action(self.calls)
            return
        self._waiting.append(action)
        if len(self._waiting) == 1:
            self._open()

    def _open(self) -> None:
        def opened(call: Call) -> None:
            if call.error is not None:
                self.later(AGAIN_US, self._open)
                return
            self._context, self.calls = call.result, Calls(self.machine.core.routing, TIMEOUT_US, self._tracing)
            self.calls.open_context(call.result, self.machine.core.cluster_id)
            waiting, self._waiting = self._waiting, []
            for action in waiting:
                action(self.calls)

        if self.machine.core.routing.slots is None:
            self.later(AGAIN_US, self._open)
        else:
            self.start(request_types.create_context(CONTEXT, TIMEOUT_US, ordered=self._is_ordered), opened)

    def check_error(self, what: str, context: int, error: Exception | None) -> None:
        """Record an error that no fault explains."""
        is_dropped = isinstance(error, ContextNotFound) and context in self.shared.dropped
        if isinstance(error, RewindError) and not (error.retriable or is_dropped or isinstance(error, OutcomeUnknown)):
            self.shared.surprises.append(f"{what} on {self.machine.name} got {error!r}")

    def _observer(self, calls: Calls, partition: int, *, fresh: bool = True) -> Observe:
        """Return the function that records the answer to a call that begins now."""
        commits, history = self.shared.commits, self.shared.histories[calls.origin.context, partition]
        floor = commits.floor(partition) if fresh else 0
        return lambda text, fits: history.observations.append(
            Observation(floor, commits.ceiling(partition), text, fits)
        )

    # Writes.

    def _expected(self, calls: Calls, stream: str, mode: str) -> int:
        return {"any": ANY, "none": 0, "known": self.shared.versions[calls.origin.context, stream]}[mode]

    def write(self, operation: Operation, calls: Calls) -> None:
        """Append to some streams. Each event's data and metadata are unique, so that a search can find them."""
        for stream, number in operation.arguments["streams"].items():
            ids = [self._random.randbytes(ID_BYTES) for _ in range(number)]
            datas = [self._draw_data() for _ in ids]
            metadatas = [ENCODER.encode({"user": self._random.randbytes(6).hex()}) for _ in ids]
            events = Events(b"".join(ids), self._random.choices(TYPES, k=number), datas, metadatas)
            part = stream, self._expected(calls, stream, operation.arguments["expected"]), events
            append = Append((part,), 100 * number, calls.partition_of(stream), calls.origin, TIMEOUT_US)
            self.start(append, self._recorder(calls, append, part))

    def _draw_data(self) -> bytes:
        """Return JSON with the values that `plans.FIELDS` names. One more stays, because `{}` is a tombstone's data."""
        digits = self._random.randbytes(12).hex().encode()
        return b'{"name":"%b","n":1,"lines":[{"sku":1,"note":"%b"},{"note":0}]}' % (digits[:12], digits[12:])

    def remove(self, operation: Operation, calls: Calls) -> None:
        """Delete, truncate or erase, in the steps that a store takes."""
        arguments = operation.arguments
        stream, tombstone, back = arguments["stream"], Tombstone(arguments["tombstone"]), arguments["back"]
        version = max(1, self.shared.versions[calls.origin.context, stream] - (back or 0))
        request = {
            Tombstone.DELETED: DeletionRequest(tombstone),
            Tombstone.TRUNCATED: DeletionRequest(tombstone, version),
            Tombstone.ERASED: DeletionRequest(tombstone, 1, None if back is None else [version]),
        }[tombstone]
        if fields := arguments.get("fields"):
            versions = None if back is None else list(range(version, max(0, version - 5), -2))[::-1]
            request = DeletionRequest(tombstone, 1, versions, fields=sorted(fields))
        force = arguments["force"] or tombstone is Tombstone.ERASED
        expected = self._expected(calls, stream, arguments["expected"])
        if fields and back is None:  # This is the request that the call will make, if it expects a version.
            request = replace(request, before=expected + 1)
        delete = partial(self._delete, calls, stream, request, expected, force)
        delete()
        if expected > 0:
            self.later(self._random.choice(REPEAT_US), delete)

    def _delete(self, calls: Calls, stream: str, request: DeletionRequest, expected: int, force: bool) -> None:
        start, observe = self.world.now_us, self._observer(calls, calls.partition_of(stream))
        groups = self._groups(calls.origin.context, calls.partition_of(stream))

        def is_new(view: View) -> bool:
            # A call that expects no stream never writes a tombstone, so there is none that it could repeat.
            return expected == NO_STREAM or all(
                (each.version, each.data) != (expected + 1, request.tombstone_data) for each in view.stream(stream)
            )

        simulated = patch.multiple(deleting, now_us=lambda: self.machine.monotonic_us, urandom=self._random.randbytes)
        with simulated:
            if request.fields:
                versions = request.versions or ALL
                steps = FieldErasure(calls, stream, versions, request.fields, expected, DELETION_TIMEOUT_S).erase()
            else:
                steps = deleting.StreamDeletion(calls, stream, request, expected, force, DELETION_TIMEOUT_S).steps()

        def step(record: Callable[[Call], None] | None, done: Call | None) -> None:
            if record is not None:
                record(done)
            try:
                with simulated:
                    call = steps.throw(done.error) if done and done.error else steps.send(done and done.result)
            except StopIteration, EventsDeleted, InvalidArgument:
                return  # The checks judge the answers of the nodes, from which these follow.
            except WrongExpectedVersion as error:
                observe(f"{request} is no repetition: {error}", is_new)
                return
            except GroupBehind as error:
                self.world.tally["deletions refused for a group"] += 1
                for name in sorted(groups.keys() & error.groups):
                    observe(f"{request}: {error}", partial(_is_behind, groups[name], stream, request))
                return
            except RewindError as error:
                self.check_error(f"{request} of {stream}", calls.origin.context, error)
                return
            is_append = isinstance(call, Append)
            record = self._recorder(calls, call, call.parts[0], None if force else start) if is_append else None
            (self._start_all if isinstance(call, dict) else self.start)(call, partial(step, record))

        step(None, None)

    def _start_all(self, requests: dict[int, Any], done: Callable[[Any], None]) -> None:
        """Start requests together, and pass on their results by key, or the first error, as the engines do."""
        pending = set(requests)

        def ended(key: int | None, _: Call | None) -> None:
            pending.discard(key)
            if not pending:
                error = next((each.error for each in requests.values() if each.error), None)
                done(SimpleNamespace(error=error, result={key: each.result for key, each in requests.items()}))

        for key, request in requests.items():
            self.start(request, partial(ended, key))
        if not requests:
            ended(None, None)

    def _groups(self, context: int, partition: int) -> dict[str, GroupState]:
        """Return copies of the states that a partition's leader has of a context's groups."""
        leader = self.world.leader(partition)
        replica = leader and self.world.replica(leader, partition)
        states = replica.index.groups.items() if replica else ()
        return {name: deepcopy(state) for (number, name), state in states if number == context}

    def _recorder(
        self, calls: Calls, append: Append, part: tuple[str, int, Events], unforced_us: int | None = None
    ) -> Callable[[Call], None]:
        """Record an append that begins now, and return the function that records its answer."""
        write = Write(*part, append.deletion, unforced_us)
        self.shared.histories[calls.origin.context, append.partition].writes.append(write)
        return partial(self._written, calls.origin.context, write, self._observer(calls, append.partition))

    def _written(self, context: int, write: Write, observe: Observe, call: Call) -> None:
        stream, error = write.stream, call.error
        if error is None:
            write.version = self.shared.versions[context, stream] = call.result.version
            write.position = call.result.position
            if write.deletion and write.version == 1:
                observe(f"{write} is accepted for a stream that does not exist", lambda view: view.expired > 0)
            return
        write.is_refused = not isinstance(error, OutcomeUnknown)
        if isinstance(error, WrongExpectedVersion):
            self.shared.versions[context, stream] = error.actual
            is_too_short = write.deletion is not None and error.actual < write.deletion.version_needed
            is_justified = write.expected not in (ANY, error.actual) or is_too_short

            def had_version(view: View) -> bool:
                return view.version(stream) == error.actual or (stream, error.actual) in view.within_entry

            observe(f"{write}: {error}", had_version)
            if write.deletion and write.deletion.may_have_expired and error.actual == NO_STREAM:
                observe(f"{write}: {error}", lambda view: not view.expired)
            if not is_justified:
                seen = write.deletion and write.deletion.expired
                observe(f"{write}: {error}", lambda view: seen is not None and view.expired > seen)
        elif isinstance(error, EventsDeleted):

            def is_missing(view: View) -> bool:
                following = (each for each in view.stream(stream) if each.version == write.expected + 1)
                is_left = any(each.data and each.position not in view.without_id for each in following)
                return view.version(stream) > write.expected and not is_left

            observe(f"{write}: {error}", is_missing)
        else:
            self.check_error(str(write), context, error)

    def retain(self, operation: Operation, _: Calls) -> None:
        """Set the context's retention."""
        limits = operation.arguments["max_age_ms"] * 1000, operation.arguments["max_events"]
        self.start(request_types.set_retention(CONTEXT, *limits, TIMEOUT_US), lambda _: None)

    def replay(self, operation: Operation, calls: Calls) -> None:
        """Have a group's parked events delivered again."""
        for partition in calls.partitions:
            where = calls.origin, partition, operation.arguments["group"], TIMEOUT_US
            self.start(replay_parked(*where, positions=None, discard=False), lambda _: None)

    def drop(self, _: Operation, calls: Calls) -> None:
        """Delete the context."""
        self.shared.dropped.add(calls.origin.context)
        self.start(request_types.delete_context(self._context, TIMEOUT_US), lambda _: None)

    # Reads.

    def query(self, operation: Operation, calls: Calls) -> None:
        """Read a stream, its whole partition, or the names of that partition's streams."""
        arguments = operation.arguments
        partition, node = calls.partition_of(arguments["stream"]), arguments["node"]
        host = None if node is None else self.world.hosts[node]
        self.read(calls, partition, arguments["what"], arguments["stream"], host, fresh=arguments["fresh"])

    def read(
        self, calls: Calls, partition: int, what: str, stream: str, host: Host | None, *, fresh: bool, after: int = 0
    ) -> None:
        """Read through the client core, or directly from a host. A stream that comes in pieces is read to its end."""
        observe, consistency = self._observer(calls, partition, fresh=fresh), ReadConsistency(fresh, 0)
        where, limits = (calls.origin, partition), {"count_max": LARGE, "bytes_max": LARGE}
        if what == "stream":
            request = request_types.read_chunk(
                *where, stream, consistency, TIMEOUT_US, after=after, reverse=False, **limits
            )
        elif what == "range":
            request = request_types.read_range(
                *where, consistency, TIMEOUT_US, Filter(), after=None, reverse=True, **limits
            )
        else:
            request = request_types.list_streams(*where, "", consistency, TIMEOUT_US, after=None, count_max=LARGE)

        def answered(_: Call) -> None:
            self.check_error(f"a read of partition {partition}", calls.origin.context, request.error)
            if (result := request.result) is None:
                return
            if what != "stream":
                observe(*(_of_range if what == "range" else _of_names)(result))
                return
            writes = self.shared.histories[calls.origin.context, partition].writes
            observe(*_of_stream(result, stream, after, writes, self.world.shape))
            if result.more and result.events:
                self.read(calls, partition, what, stream, host, fresh=fresh, after=result.events[-1].version)

        if host is None:
            self.start(request, answered)
        else:
            self._ask(host, request, answered)

    def _ask(self, host: Host, request: Request, answered: Callable[[Call], None]) -> None:
        def received(message: Any, frames: Sequence[bytes]) -> None:
            self.in_flight -= 1
            if message is not None and not isinstance(message, Failed) and request.answered(message, frames):
                answered(request)

        if host.up:
            self.in_flight += 1
            self.machine.ask_node(host, request.make(next(self._requests), host.monotonic_us + TIMEOUT_US), received)


def as_query(matches: Sequence[Sequence[Sequence[str]]] | None) -> list[Match] | None:
    """Return the query of a plan as the client takes it."""
    return None if matches is None else [Match(types=types, tags=tags) for types, tags in matches]


def _is_behind(group: GroupState, stream: str, request: DeletionRequest, view: View) -> bool:
    """Return whether a group has yet to settle an event that a request would delete, or has parked a truncated one."""
    backlogs = [each.position for each in group.backlogs if each.stream == stream]
    return any(
        not group.is_settled(event.position)
        or any(position <= event.position for position in backlogs)
        or (request.tombstone is Tombstone.TRUNCATED and event.position in group.parked)
        for event in view.stream(stream)
        if request.tombstone is Tombstone.DELETED or event.version < request.before
    )


Expectation = tuple[str, Callable[[View], bool]]  # A description of an answer, and whether a view explains it.


def _of_stream(chunk: Any, stream: str, after: int, writes: Sequence[Write], shape: Shape) -> Expectation:
    """Expect all events after a version. A piece has one at least, and lacks only some of the last append.

    In a run with cache misses, a chunk may end after any of its events, if it says that there are more.
    If the version is within an append, the chunk may begin at that append's start. Readers skip those events.
    """
    events = visible(chunk.events)
    start = events[0].version - 1 if events and events[0].version <= after < events[-1].version else after

    def fits(view: View) -> bool:
        left = view.stream(stream)
        is_cut = start < after and any(chunk.events[0].packed_id in each.ids[1:] for each in writes)
        if is_cut and events[0] not in left[:1]:  # Only a deletion may have taken the append's start.
            return False
        wanted = [each for each in left if each.version > start]
        sent, rest = wanted[: len(events)], wanted[len(events) :]
        is_one_append = all(second.position == first.position + 1 for first, second in pairwise(rest))
        if rest and not (events and (shape.cold or (shape.large and is_one_append))):
            return False
        expected = sent, bool(rest), left[0].version if left else 1, view.version(stream)
        return (events, chunk.more, chunk.first_version, chunk.version) == expected

    return f"{stream} has {chunk} after version {after}", fits


def _of_range(found: Any) -> Expectation:
    events = visible(found.rows.events())[::-1]

    def fits(view: View) -> bool:
        return (view.expired, [each for each in view.events if each.position > found.through]) == (
            found.expired,
            events,
        )

    return f"{events} follow {found.through}, and {found.expired} has expired", fits


def _of_names(listing: Any) -> Expectation:
    return f"the streams are {listing.names}", lambda view: view.names() == listing.names
