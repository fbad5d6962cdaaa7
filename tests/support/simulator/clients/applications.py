"""An application on one client machine: its known versions, its calls in flight and its operations.

It opens the two contexts, again after each restart, and queues operations until they are open. It uses the real client
core, and learns stream versions only from replies.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from rewind.calls.calls import Calls
from rewind.core.appends.append import Append
from rewind.core.base import request_types
from rewind.core.base.request_types import StreamChunk
from rewind.core.base.requests import Call, Request
from rewind.core.reading.reads import StreamRead
from rewind.errors import OutcomeUnknown, StaleMark, WrongExpectedVersion
from rewind.events import ANY, Context
from rewind.tokens import make_token
from simulator.clients.client_machine import ClientMachine
from simulator.clients.context_readers import ContextReader
from simulator.clients.members import Worker
from simulator.clients.operations import ORDERED_CONTEXT, TENANT
from simulator.clients.operators import operate
from simulator.clients.ordered_readers import OrderedReader, OrderedSubscriber
from simulator.clients.pinning import PinnedReader
from simulator.clients.progress import Progress
from simulator.clients.recording import Recorder, Tag, new_events
from simulator.clients.subscribers import StreamSubscriber, Subscriber
from simulator.clients.tenants import Tenant
from simulator.plan import Operation
from simulator.world import World

OPENING_TIMEOUT_US = 5_000_000
OPENING_AGAIN_US = 100_000


class Application:
    """An application that runs and records operations. `everybody` is the progress of all applications."""

    def __init__(
        self,
        world: World,
        machine: ClientMachine,
        recorder: Recorder,
        pinned: PinnedReader,
        everybody: Progress,
        seed: int,
    ) -> None:
        self.world = world
        self.machine = machine
        self.recorder = recorder
        self.calls: dict[str, Calls] = {}  # by the context's name
        self.subscribers: list[Subscriber] = []
        self.workers: list[Worker] = []
        self.everybody = everybody
        self._pinned = pinned
        self.seed = seed
        self._own = Progress()
        self._versions: dict[tuple[int, str], int] = {}
        self._marks: dict[tuple[str, str], int] = {}  # by context and name
        self._tenant = Tenant(self)
        self._waiting: list[Operation] = []
        self._paused = False
        self._life = 0  # counts restarts: what an earlier life has asked for is not listened to

    # ── opening ─────────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def busy(self) -> bool:
        """Whether any call is in flight or queued, including the opening of the contexts."""
        return bool(self.recorder.open or self._waiting or not self.ready)

    @property
    def ready(self) -> bool:
        """Whether both contexts are open."""
        return "ordered" in self.calls

    @property
    def consumers(self) -> list[Subscriber | Worker]:
        """Its subscriptions and memberships, those that have ended included."""
        return [*self.subscribers, *self.workers]

    def left(self) -> list[str]:
        """Describe the operations that are in flight or queued."""
        in_flight = [f"operation {opened.operation.number}" for opened in self.recorder.open.values()]
        if not self.ready:
            in_flight.append(f"opening the cluster from {self.machine.name}")
        return in_flight + [f"operation {operation.number}, waiting for its contexts" for operation in self._waiting]

    def partition_of(self, stream: str) -> int:
        """Return the partition of a stream of the default context, 0 while it is not known."""
        return self.calls["default"].partition_of(stream) if self.ready else 0

    def open(self) -> None:
        """Find the cluster and both contexts, however long it takes."""
        self._ask(request_types.get_map(OPENING_TIMEOUT_US), self._connected)

    def _ask(self, request: Request, done: Callable[[Any], None]) -> None:
        def ended(call: Call) -> None:
            if call.error is None:
                done(call.result)
            else:
                self.later(OPENING_AGAIN_US, self.open)

        self.start(request, ended)

    def _connected(self, _: None) -> None:
        self._ask(request_types.find_context("default", OPENING_TIMEOUT_US), self._found)

    def _found(self, context: Context) -> None:
        self.use("default", context)
        self._ask(request_types.create_context(ORDERED_CONTEXT, OPENING_TIMEOUT_US, ordered=True), self._created)

    def _created(self, context: Context) -> None:
        self.use("ordered", context)
        for consumer in self.consumers:
            consumer.begin()
        self._do_waiting()

    def use(self, name: str, context: Context) -> None:
        """Send operations that name this context to it from now on."""
        self.calls[name] = self.calls_for(context)

    def calls_for(self, context: Context) -> Calls:
        """Return the calls of a store for a context."""
        calls = Calls(self.machine.core.routing, OPENING_TIMEOUT_US)
        calls.open_context(context, self.machine.core.cluster_id)
        return calls

    def start(self, call: Call, ended: Callable[[Any], None]) -> None:
        """Start a call, and call `ended` when it completes unless the application has restarted."""
        life = self._life
        self.machine.on_done(call, lambda ended_call: ended(ended_call) if life == self._life else None)
        self.machine.start(call)

    def later(self, us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay, unless the application has restarted."""
        life = self._life
        self.world.at(self.world.now_us + us, lambda: action() if life == self._life else None)

    # ── operations ──────────────────────────────────────────────────────────────────────────────────────────────────

    def do(self, operation: Operation) -> None:
        """Run an operation now, or once the machine is resumed and the contexts are open."""
        if operation.kind == "restart":
            self._restart()
        elif self._paused or not self.ready:
            self._waiting.append(operation)
        elif operation.kind == "pause":
            self._pause(operation.arguments["for_ms"] * 1000)
        elif operation.arguments["context"] == TENANT and TENANT not in self.calls:
            self._tenant.open(partial(self.do, operation))
        else:
            _DO[operation.kind](self, operation)

    def _pause(self, us: int) -> None:
        self._paused = True
        self.machine.pause(us)
        self.later(us, self.resume)

    def resume(self) -> None:
        """Resume the machine if it is paused."""
        self._paused = False
        self.machine.resume()
        self._do_waiting()

    def _do_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for operation in waiting:
            self.do(operation)

    def _restart(self) -> None:
        self._life += 1
        self._paused = False
        self.calls = {}
        for consumer in self.consumers:
            consumer.killed()
        self.recorder.abandon_all()
        self.machine.resume()
        self.machine.restart()
        self.open()

    # ── appends ─────────────────────────────────────────────────────────────────────────────────────────────────────

    def believed(self, context: str, stream: str) -> int:
        """Return the version that the answers so far suggest for a stream."""
        return self._versions.get((self.calls[context].origin.context, stream), 0)

    def _expectations(self, operation: Operation) -> list[int]:
        context = operation.arguments["context"]
        ahead: dict[str, int] = {}  # by earlier parts of the same append
        expectations = []
        for stream, count, mode in operation.arguments["parts"]:
            known = self.believed(context, stream) + ahead.get(stream, 0)
            ahead[stream] = ahead.get(stream, 0) + count
            choices = {"any": ANY, "known": known, "none": 0, "behind": max(0, known - 1), "ahead": known + 1}
            expectations.append(choices[mode])
        return expectations

    def _append(self, operation: Operation) -> None:
        self._write(operation, 0, self._expectations(operation))

    def _track(self, operation: Operation) -> None:
        arguments = operation.arguments
        value = self._marks.get((arguments["context"], arguments["mark"]), 0) + arguments["step"]
        self._write(operation, 0, self._expectations(operation), marks={arguments["mark"]: value})

    def _submit(self, operation: Operation) -> None:
        """Submit many concurrent appends to one stream, each expecting the version that the previous one leaves."""
        (first,) = self._expectations(operation)
        for place in range(operation.arguments["appends"]):
            self._write(operation, place, [first if first == ANY else first + place])

    def _write(
        self,
        operation: Operation,
        place: int,
        expectations: list[int],
        attempt: int = 0,
        first: Tag | None = None,
        marks: dict[str, int] | None = None,
    ) -> None:
        """Send the operation's append number `place`, and retry it if its outcome is unknown.

        With `expected=ANY` all attempts are one append, which the history records once, as `first`.
        """
        arguments = operation.arguments
        parts = [
            (stream, new_events(self.seed, operation, place, number, count), expected)
            for number, ((stream, count, _), expected) in enumerate(zip(arguments["parts"], expectations, strict=True))
        ]
        calls = self.calls[arguments["context"]]
        timeout = arguments["timeout_ms"] / 1000
        idempotent = operation.kind == "idempotent"
        if len(parts) == 1 and marks is None:
            append = calls.append(*parts[0], timeout, idempotent=idempotent)
        else:
            append = calls.append_many(parts, timeout, marks)
        tag = first or self.recorder.begin_append(operation, append, parts)

        def ended(call: Append) -> None:
            again = isinstance(call.error, OutcomeUnknown) and attempt < arguments["again"]
            if again and ANY in expectations and not idempotent:
                self._write(operation, place, expectations, attempt + 1, self.recorder.repeat_append(tag), marks)
                return
            self.recorder.end_append(tag, call)
            self._learn(call)
            for name, value in marks.items() if marks and call.error is None else ():
                self._learn_mark(operation, name, value)
            if isinstance(call.error, StaleMark):
                self._learn_mark(operation, call.error.name, call.error.actual)
            if again:
                self._write(operation, place, expectations, attempt + 1, marks=marks)

        self.start(append, ended)

    def _learn(self, append: Append) -> None:
        context = append.origin.context
        self._tenant.note_error(context, append.error)
        if isinstance(append.error, WrongExpectedVersion):
            self._versions[context, append.error.stream] = append.error.actual
        if append.error is not None:
            return
        results = append.result if append.many else [append.result]
        for (stream, _, _), result in zip(append.parts, results, strict=True):
            self._versions[context, stream] = max(result.version, self._versions.get((context, stream), 0))
            self.saw(context, result.partition, result.position)

    def _learn_mark(self, operation: Operation, name: str, value: int) -> None:
        key = operation.arguments["context"], name
        self._marks[key] = max(value, self._marks.get(key, 0))

    def saw(self, context: int, partition: int, position: int) -> None:
        """Record that a position was acknowledged or read."""
        self._own.saw(context, partition, position)
        self.everybody.saw(context, partition, position)

    # ── reads ───────────────────────────────────────────────────────────────────────────────────────────────────────

    def at_least(self, operation: Operation, context: int, partition: int) -> int:
        """Return the position that a read has to wait for, 0 for none."""
        progress = {"own": self._own, "everybody": self.everybody}.get(operation.arguments["token"])
        return 0 if progress is None else progress.positions.get((context, partition), 0)

    def _version(self, operation: Operation) -> None:
        arguments = operation.arguments
        calls = self.calls[arguments["context"]]
        partition = calls.partition_of(arguments["stream"])
        at_least = self.at_least(operation, calls.origin.context, partition)
        token = make_token(calls.origin, {partition: at_least}) if at_least else None
        request = calls.version(arguments["stream"], arguments["consistency"], token, arguments["timeout_ms"] / 1000)
        tag = self.recorder.begin_read(operation, calls.origin.context, partition, at_least=at_least)

        def ended(call: Request) -> None:
            if call.error is None:
                self._versions[calls.origin.context, arguments["stream"]] = call.result
                self.recorder.end_version(tag, call.result)
            else:
                self.recorder.fail_read(tag, call.error)

        self.start(request, ended)

    def _mark(self, operation: Operation) -> None:
        calls, name = self.calls[operation.arguments["context"]], operation.arguments["mark"]
        tag = self.recorder.begin_read(operation, calls.origin.context, calls.partition_of(name))

        def ended(call: Request) -> None:
            if call.error is None:
                self._learn_mark(operation, name, call.result.get(name, 0))
                self.recorder.end_mark(tag, call.result.get(name, 0))
            else:
                self.recorder.fail_read(tag, call.error)

        self.start(calls.mark(name, operation.arguments["timeout_ms"] / 1000), ended)

    def _read(self, operation: Operation) -> None:
        arguments = operation.arguments
        calls = self.calls[arguments["context"]]
        stream, after, limit, reverse = (arguments[name] for name in ("stream", "after", "limit", "reverse"))
        if after < 0:
            after = max(0, self.believed(arguments["context"], stream) + after)
        partition = calls.partition_of(stream)
        at_least = self.at_least(operation, calls.origin.context, partition)
        token = make_token(calls.origin, {partition: at_least}) if at_least else None
        timeout = arguments["timeout_ms"] / 1000
        before = max(after + 2, self.believed(arguments["context"], stream)) if arguments.get("bounded") else None
        read = calls.read(stream, after, limit, reverse, arguments["consistency"], token, timeout, before)
        request = read.next_request()
        assert request is not None
        tag = self.recorder.begin_read(
            operation,
            calls.origin.context,
            partition,
            after=after,
            limit=limit,
            reverse=reverse,
            before=before,
            at_least=at_least,
        )

        def ended(call: Request) -> None:
            if call.error is None:
                self._take(tag, read, call.result, calls.origin.context, partition, stream)
            else:
                self._tenant.note_error(calls.origin.context, call.error)
                self.recorder.fail_read(tag, call.error)

        self.start(request, ended)

    def _take(self, tag: Tag, read: StreamRead, chunk: StreamChunk, context: int, partition: int, stream: str) -> None:
        """Record the first chunk of a read. Further chunks, if there are any, are not fetched."""
        events = read.accept(chunk)
        self.recorder.end_read(tag, events, chunk.position, more=read.next_request() is not None)
        if events:
            newest = max(event.version for event in events)
            self._versions[context, stream] = max(newest, self._versions.get((context, stream), 0))
        self.saw(context, partition, chunk.position)

    def _pin(self, operation: Operation) -> None:
        self._pinned.read(operation, self.calls[operation.arguments["context"]])

    def _cut(self, operation: Operation) -> None:
        self._pinned.cut(operation, self.calls[operation.arguments["context"]])

    # ── consumers ───────────────────────────────────────────────────────────────────────────────────────────────────

    def _read_all(self, operation: Operation) -> None:
        ContextReader(self, operation).begin()

    def _read_in_order(self, operation: Operation) -> None:
        OrderedReader(self, operation).request_chunks()

    def _subscribe(self, operation: Operation) -> None:
        subscriber = _SUBSCRIBERS[operation.kind](self, operation)
        self.subscribers.append(subscriber)
        subscriber.begin()

    def _member(self, operation: Operation) -> None:
        worker = Worker(self, operation)
        self.workers.append(worker)
        worker.begin()

    def _operate(self, operation: Operation) -> None:
        operate(self, operation)

    def _delete(self, operation: Operation) -> None:
        self._tenant.delete(operation)


_SUBSCRIBERS = {"subscribe": Subscriber, "subscribe_stream": StreamSubscriber, "ordered_subscribe": OrderedSubscriber}
_DO: dict[str, Callable[[Application, Operation], None]] = {
    "append": Application._append,
    "batch": Application._append,
    "multi": Application._append,
    "idempotent": Application._append,
    "create": Application._append,
    "submit": Application._submit,
    "track": Application._track,
    "mark": Application._mark,
    "delete": Application._delete,
    "read": Application._read,
    "version": Application._version,
    "pinned": Application._pin,
    "read_all": Application._read_all,
    "cut": Application._cut,
    "ordered_read": Application._read_in_order,
    **dict.fromkeys(_SUBSCRIBERS, Application._subscribe),
    "member": Application._member,
    "operate": Application._operate,
}
