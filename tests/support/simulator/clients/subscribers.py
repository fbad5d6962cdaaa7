"""Subscriptions as an application uses them: started, consumed at its own pace, closed and restarted.

The application owns the checkpoint and saves it now and then. When the subscription closes or the machine goes down,
later events are forgotten and delivered again. Each life of a subscription, from start to close, is recorded
separately.

It goes through the shipped core as the stores do: `Calls.subscribe`, the feeds of the core, a receive buffer. Half of
the consumers iterate, the others poll.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from histories.history import Mark, ReadDone, ScanDone, ScannedEvent
from histories.recording import scanned_event

from rewind.calls.calls import Calls
from rewind.core.base.request_types import StreamChunk
from rewind.core.base.requests import Call
from rewind.core.feed import NOW, Batch, Now, StartPosition, SubscriptionState
from rewind.errors import RewindError
from rewind.events import Event
from rewind.tokens import read_checkpoint
from simulator.clients.recording import Tag
from simulator.plan import Operation

if TYPE_CHECKING:
    from simulator.clients.applications import Application

AGAIN_US = 200_000  # a subscription that could not begin is tried again
PAUSED_US = 10_000  # A consumer polls this often whether its paused machine has resumed.
CONSUMING_US = 20  # A consumer reads a range no sooner than this after its arrival.


class Subscriber:
    """One subscription across its restarts. `kept`: the saved checkpoint from which it resumes."""

    def __init__(self, application: "Application", operation: Operation) -> None:
        self.life: Life | None = None
        self._application = application
        self._operation = operation
        self._lives: deque[int | None] = deque(operation.arguments["lives"])
        self._beginning = False
        self._hurried = False
        context = application.calls[operation.arguments["context"]].origin.context
        first = {"now": NOW, "kept": application.everybody.kept(context, operation.arguments["choice"])}
        self.kept: str | int | Now | None = first.get(operation.arguments["after"])

    @property
    def wanted(self) -> bool:
        """Whether it is open, or will be again."""
        return bool(self._lives)

    def begin(self) -> None:
        """Find out where the next life begins, and begin it."""
        application, arguments = self._application, self._operation.arguments
        if not self.wanted or self._beginning or self.life is not None or not application.ready:
            return
        beginning = self._subscribe(application.calls[arguments["context"]], arguments)
        tag, begun_us = application.recorder.begin_scan(self._operation), application.world.now_us
        asked = beginning.requests()
        self._beginning = True
        left = {partition for partition, _ in asked}

        def answered(partition: int, call: Call) -> None:
            if tag not in application.recorder.open:
                return  # it has failed already
            try:
                if call.error is not None:
                    raise call.error
                self._on_newest_position(tag, begun_us, partition, call.result)
                beginning.accept(partition, call.result)
            except RewindError as error:
                self._failed_to_begin(tag, error)
                return
            left.remove(partition)
            if not left:
                self._open(beginning, tag, begun_us)

        for partition, request in asked:
            application.start(request, partial(answered, partition))
        if not asked:
            self._open(beginning, tag, begun_us)

    def _subscribe(self, calls: Calls, arguments: dict[str, Any]) -> StartPosition:
        options = {"timeout": self._timeout_s(), "from_leaders": arguments["from_leaders"]}
        return calls.subscribe(self.kept, arguments["types"], arguments["prefix"], **options)

    def _on_newest_position(self, tag: Tag, begun_us: int, partition: int, newest: int) -> None:
        """Record the newest position that a node reported. A subscription asks unless it begins at the start."""
        context = self._application.calls[self._operation.arguments["context"]].origin.context
        who = *tag, context, partition, begun_us, self._application.world.now_us
        self._application.recorder.scanned(ScanDone(*who, newest, newest=newest))

    def _failed_to_begin(self, tag: Tag, error: RewindError | None) -> None:
        self._beginning = False
        self._application.recorder.fail_scan(tag, error)
        self._application.later(AGAIN_US, self.begin)

    def _new_life(self, tail: SubscriptionState, tag: Tag, begun_us: int) -> Life:
        return Life(self._application, self._operation, tail, tag, begun_us, self.kept, self._keep)

    def _open(self, beginning: StartPosition, tag: Tag, begun_us: int) -> None:
        application, arguments = self._application, self._operation.arguments
        self._beginning = False
        application.recorder.end_scan(tag)
        tail = beginning.subscription()
        tail.window = arguments["window_bytes"] or tail.window
        self.life = self._new_life(tail, tag, begun_us)
        if self.kept is NOW:
            self._keep(self.life)
        open_ms = self._lives[0]
        if self._hurried:
            self.life.hurry()
        elif open_ms is not None:
            application.later(open_ms * 1000, partial(self._close, self.life))

    def _keep(self, life: Life) -> None:
        self.kept = life.checkpoint
        self._application.everybody.keep(life.context, life.checkpoint)

    def _close(self, life: Life) -> None:
        if self.life is not life or self._hurried:
            return
        life.close()
        self.life = None
        self._lives.popleft()
        self._application.later(self._operation.arguments["rest_ms"] * 1000, self.begin)

    def killed(self) -> None:
        """Forget what was not kept: the machine goes down."""
        self._beginning = False
        if self.life is not None:
            self.life.record()
            self.life = None

    # The end of the run.

    def _timeout_s(self) -> float:
        """Return the drawn timeout, plus two round trips to a distant region: with less it could never begin."""
        distance_us = max(self._application.world.network.distance_us.values(), default=0)
        return self._operation.arguments["timeout_ms"] / 1000 + 4 * distance_us / 1e6

    def hurry(self) -> None:
        """Stay open from now on, and consume without delay."""
        self._hurried = True
        if self.life is not None:
            self.life.hurry()
        self.begin()

    def finish(self) -> None:
        """Close permanently."""
        self._lives.clear()
        if self.life is not None:
            self.life.close()
            self.life = None


class StreamSubscriber(Subscriber):
    """A subscription to one stream. It keeps the version of the last event, not a checkpoint."""

    def __init__(self, application: "Application", operation: Operation) -> None:
        super().__init__(application, operation)
        arguments = operation.arguments
        near = max(0, application.believed(arguments["context"], arguments["stream"]) + arguments["choice"] % 5 - 3)
        self.kept = {"start": 0, "now": NOW, "kept": near}[arguments["after"]]

    def _subscribe(self, calls: Calls, arguments: dict[str, Any]) -> StartPosition:
        options = {"timeout": self._timeout_s(), "from_leaders": arguments["from_leaders"]}
        return calls.subscribe_stream(arguments["stream"], self.kept, **options)

    def _on_newest_position(self, tag: Tag, begun_us: int, partition: int, newest: int | StreamChunk) -> None:
        """Record which version NOW is, or what the lookup of a version found: both are linearizable reads."""
        if isinstance(newest, StreamChunk):
            newest = newest.version
        application, arguments = self._application, self._operation.arguments
        context = application.calls[arguments["context"]].origin.context
        who = *tag, context, partition, begun_us, application.world.now_us
        application.recorder.was_read(ReadDone(*who, arguments["stream"], version=newest))
        if self.kept is NOW:
            self.kept = newest

    def _keep(self, life: Life) -> None:
        self.kept = life.version


class Life:
    """One subscription from its beginning to its end, with its consumer."""

    def __init__(
        self,
        application: "Application",
        operation: Operation,
        tail: SubscriptionState,
        tag: Tag,
        begun_us: int,
        after: str | int | Now | None,
        keep: Callable[[Life], None],
    ) -> None:
        self._application = application
        self._operation = operation
        self._tag = tag
        self._begun_us = begun_us
        self._keep = keep
        self._feeds = application.machine.core.subscriptions
        self._tail = tail
        self._buffer = application.machine.make_buffer(tail)
        begun = dict.fromkeys(tail.positions, 0)
        # Where it begins is what the application says, which need not be what the client library makes of it.
        self._after = read_checkpoint(after, tail.origin, begun) if isinstance(after, str) else begun
        self._after_version = self.version = after if isinstance(after, int) else 0  # of a subscription to one stream
        self._is_now = after is NOW
        if self._is_now:
            self._after = self.positions
        self._events: dict[int, list[ScannedEvent]] = {partition: [] for partition in begun}
        self._marks: dict[int, list[Mark]] = {partition: [] for partition in begun}
        self._visits = 0
        self._visit_us: int | None = None  # when the next one is due
        self._visit_ms: int = operation.arguments["visit_ms"]
        self._gulp: int = operation.arguments["gulp"]
        self._ended = False
        tail.consumer = self
        application.machine.tell(partial(self._feeds.add, tail))

    @property
    def checkpoint(self) -> str:
        """The checkpoint of the consumed events."""
        return self._buffer.checkpoint

    @property
    def positions(self) -> dict[int, int]:
        """The checkpoint's positions, by partition."""
        return read_checkpoint(self.checkpoint, self._tail.origin, self._tail.positions)

    @property
    def caught_up(self) -> bool:
        """Whether the subscription reports that it has caught up."""
        return self._buffer.caught_up

    @property
    def context(self) -> int:
        """The number of its context."""
        return self._tail.origin.context

    @property
    def what(self) -> str:
        """A description for messages."""
        return f"operation {self._operation.number} on {self._application.machine.name}"

    # Callbacks of the core.

    def put(self, batch: Batch) -> None:
        """Buffer a received batch."""
        self._buffer.put(batch)
        self._visit_soon()

    def end(self, error: RewindError | None) -> None:
        """Record that the subscription has failed, which nothing in a run should cause."""
        assert error is not None
        self._application.recorder.surprise(self._tag, error)

    # The consumer.

    def hurry(self) -> None:
        """Consume at once from now on."""
        self._visit_ms, self._gulp, self._visit_us = 0, 1_000, None
        self._visit_soon()

    def _visit_soon(self, least_us: int = CONSUMING_US) -> None:
        world = self._application.world
        if self._visit_us is None and not self._ended:
            self._visit_us = world.now_us + max(self._visit_ms * 1000, least_us)
            world.at(self._visit_us, self._visit, self._visit_us)

    def _visit(self, at_us: int) -> None:
        if self._ended or self._visit_us != at_us:
            return
        self._visit_us = None
        if self._application.machine.paused:
            self._visit_soon(PAUSED_US)
            return
        polls = self._operation.number % 2
        events = self._buffer.poll(self._gulp) if polls else list(islice(iter(self._buffer.pop, None), self._gulp))
        for event in events:
            self._consume(event)
        if len(events) < self._gulp:
            self._wait()
        else:
            self._visit_soon()  # there may be more
        self._visits += 1
        self._mark()
        if self._visits % self._operation.arguments["keep_every"] == 0:
            self._keep(self)

    def _consume(self, event: Event) -> None:
        self._events[event.partition].append(scanned_event(event))
        self.version = event.version

    def _wait(self) -> None:
        """Schedule another poll if the buffer can make progress without a new batch."""
        world = self._application.world
        wait_us = self._buffer.wait_us(world.now_us)
        if wait_us is not None:
            world.at(world.now_us + wait_us, self._visit_soon)

    def _mark(self) -> None:
        now_us = self._application.world.now_us
        for partition, position in self.positions.items():
            marks = self._marks[partition]
            if position != (marks[-1].through if marks else self._after[partition]):
                marks.append(Mark(now_us, len(self._events[partition]), position))
                self._application.saw(self.context, partition, position)

    # The end.

    def close(self) -> None:
        """End the subscription, as its consumer may at any time."""
        self.record()
        self._buffer.end(None)
        self._application.machine.tell(partial(self._feeds.remove, self._tail))

    def record(self) -> None:
        """Record the received events in the history."""
        self._ended = True
        self._mark()
        wanted = self._tail.event_filter
        for partition, after in self._after.items():
            self._application.recorder.scanned(
                ScanDone(
                    *self._tag,
                    self.context,
                    partition,
                    self._begun_us,
                    self._application.world.now_us,
                    after,
                    tuple(self._events[partition]),
                    tuple(self._marks[partition]),
                    after if self._is_now else None,
                    wanted.types,
                    wanted.prefix,
                    stream=self._operation.arguments.get("stream", ""),
                    version=self._after_version,
                )
            )
