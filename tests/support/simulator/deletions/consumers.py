"""Subscriptions, `read_all` and group members in a context with deletions. `consumer_checks` checks their records.

They take `work_ms` for an event, close after `open_ms`, and come back after `rest_ms`, so that deletions and retention
overtake them. After `EventsDeleted` a subscription continues from the error's checkpoint, and a member joins again with
`skip_expired`. With `stall_ms`, their first event takes that long. The operations have further arguments:

| operation | arguments |
|---|---|
| `follow` | `after`: `oldest` or `now`; `ordered`; `types`; `stream`, or "" for all; `skip_expired`; `window_bytes` |
| `follow` of one stream | perhaps `by_version` too |
| `scan` | `ordered`; `types`; `skip_expired`; `limit`: the number of events in a page |
| `join` | `group`; `window`; `skip_expired`; `ack_interval_ms`; `failures`: the share that is retried or parked |
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any

from rewind.calls.calls import Calls
from rewind.core.base.requests import Call
from rewind.core.copies.read import LeasedRead
from rewind.core.feed import NOW, Batch, StartPosition, SubscriptionState
from rewind.core.groups.claim import HeldEvent
from rewind.core.groups.deliveries import Deliveries
from rewind.core.groups.requests import PendingMember
from rewind.core.order.read import OrderedRead
from rewind.core.reading.reads import ContextRead
from rewind.errors import ContextNotFound, EventsDeleted, InvalidArgument, RewindError
from rewind.events import Event
from rewind.tokens import make_token, parse_token
from rewind_cluster.protocol.group_messages import MEMBER_BYTES
from rewind_node.partition.data_partition import DataPartition
from simulator.deletions.callers import AGAIN_US, Caller, as_query
from simulator.deletions.commits import Commits
from simulator.deletions.consumer_checks import Delivery, GroupHistory, Step, SubscriptionHistory
from simulator.plan import Operation
from simulator.randomness import source

if TYPE_CHECKING:
    from rewind.core.receiving.receive_buffer import BaseBuffer

REACTION_US = 20
ATTEMPTS_MAX = 100  # So only the members park events.
RETRY_US = (1_000, 400_000)
HANDS = 3  # A member works on so many events at once.


def _step(event: Event, commits: Commits) -> Step:
    partition = event.partition
    return Step(partition, event.position, commits.ceiling(partition), event, floor=commits.copy_floor(partition))


def _options(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that subscriptions and `read_all` share."""
    options = {name: arguments[name] for name in ("types", "ordered", "skip_expired")}
    return options | {"prefix": arguments.get("prefix", ""), "query": as_query(arguments.get("query"))}


class Consumer(ABC):
    """A consumer across its restarts. It stays with the context that it began in, and ends if that is deleted."""

    def __init__(self, caller: Caller, operation: Operation, context: int) -> None:
        self.has_ended = False
        self._caller = caller
        self._arguments = operation.arguments
        self._context = context
        self._name = f"operation {operation.number}"
        self._machine = caller.machine
        self._commits = caller.shared.commits
        self._is_hurried = False
        self._stalls_until_us = caller.world.now_us + operation.arguments.get("stall_ms", 0) * 1000
        self._is_active = False  # It is open, or about to be.

    def begin(self) -> None:
        """Open the consumer, unless it is open or has ended."""
        if not self._is_active and not self.has_ended:
            self._is_active = True
            self._caller.with_context(self._find_start)

    def restarted(self, machine: object) -> None:
        """Begin again if the consumer's program was killed."""
        if machine is self._machine:
            self._forget()
            self._rest()

    def hurry(self) -> None:
        """Stay open from now on, and work without delay."""
        self._is_hurried = True
        self.begin()

    def finish(self) -> None:
        """Close permanently."""
        self.has_ended = True
        self._close()

    def behind(self) -> Iterator[str]:
        """Describe the partitions in which the consumer has not reached the leader's last event."""
        world = self._caller.world
        for partition in () if self.has_ended else range(1, world.shape.partitions + 1):
            leader = world.leader(partition)
            replica = leader and world.replica(leader, partition)
            reached = self._reached(replica) if replica else None
            if reached is None or reached < replica.index.position(self._context):
                yield f"{self._name} is at position {reached} of partition {partition}"

    def _find_start(self, calls: Calls) -> None:
        if calls.origin.context != self._context:
            self.has_ended = True
            return
        start, open_consumer = self._prepare(calls)
        requests = dict(start.requests())

        def answered(partition: int, call: Call | None) -> None:
            if call is not None and requests.pop(partition, None) is None:
                return  # Another request has failed.
            try:
                if call is not None and call.error is not None:
                    raise call.error
                if call is not None:
                    start.accept(partition, call.result)
                if not requests and not self.has_ended:
                    open_consumer()
            except RewindError as error:
                requests.clear()
                self._failed(error)

        for partition, request in requests.items():
            self._caller.start(request, partial(answered, partition))
        if not requests:
            answered(0, None)

    def _close_in_time(self, is_current: Callable[[], bool]) -> None:
        def close() -> None:
            if is_current() and not self._is_hurried:
                self._close()
                self._rest(self._arguments["rest_ms"] * 1000)

        self._caller.later(self._arguments["open_ms"] * 1000, close)

    def _rest(self, delay_us: int = AGAIN_US) -> None:
        self._is_active = False
        self._caller.later(delay_us, self.begin)

    def _failed(self, error: RewindError) -> None:
        self._caller.world.note("consumer-failed", consumer=self._name, error=str(error))
        if isinstance(error, EventsDeleted):
            self._overtaken(error)
        else:
            self._caller.check_error(self._name, self._context, error)
            self.has_ended |= isinstance(error, ContextNotFound)
        self._close()
        self._rest()

    @property
    def _work_us(self) -> int:
        work_us = 0 if self._is_hurried else self._arguments["work_ms"] * 1000
        return REACTION_US + max(work_us, self._stalls_until_us - self._caller.world.now_us)

    @abstractmethod
    def _prepare(self, calls: Calls) -> tuple[StartPosition, Callable[[], None]]:
        """Return the start position to resolve, and the function that then opens the consumer."""

    @abstractmethod
    def _reached(self, leader: DataPartition) -> int | None:
        """Return the consumer's position in a partition, or None if it is not open or has other work left."""

    @abstractmethod
    def _overtaken(self, error: EventsDeleted) -> None:
        """Record that retention has overtaken the consumer."""

    @abstractmethod
    def _close(self) -> None:
        """Close the consumer if it is open."""

    @abstractmethod
    def _forget(self) -> None:
        """Drop the consumer without notifying the client core, which is gone."""


class Follower(Consumer):
    """A subscription, which resumes from its last checkpoint or, with `by_version`, from its last event's version."""

    def __init__(self, caller: Caller, operation: Operation, context: int) -> None:
        super().__init__(caller, operation, context)
        self.history = SubscriptionHistory(self._name, context, operation.arguments)
        self._checkpoint: str | None = None
        self._last_event: Event | None = None
        self._state: SubscriptionState | None = None
        self._buffer: BaseBuffer | None = None
        self._is_visit_due = False
        self._is_unplaced = False  # It has resumed from a version whose position was not found.

    def _prepare(self, calls: Calls) -> tuple[StartPosition, Callable[[], None]]:
        arguments = self._arguments
        after = self._checkpoint or (NOW if arguments["after"] == "now" else None)
        if arguments["stream"]:
            if self._last_event is not None and arguments.get("by_version"):
                self.history.resumed_after[len(self.history.steps)] = self._last_event
                after = self._last_event.version
            start = calls.subscribe_stream(arguments["stream"], after, None, skip_expired=arguments["skip_expired"])
        else:
            start = calls.subscribe(after, timeout=None, **_options(arguments))
        return start, partial(self._open, start)

    def _open(self, start: StartPosition) -> None:
        state = self._state = start.subscription()
        state.window = self._arguments["window_bytes"] or state.window
        state.consumer, feeds = self, self._machine.core.subscriptions
        self._buffer = self._machine.make_buffer(state)
        self._machine.tell(partial(feeds.add, state))
        self._is_unplaced = bool(state.version) and state.start.selects_by_version and not any(state.positions.values())
        if self._is_unplaced:
            self.history.unplaced.append((self._last_event, self._commits.ceiling(self._last_event.partition)))
        if state.version and state.start.selects_by_version:
            self.history.resumed_at[len(self.history.steps)] = max(state.positions.values())
        if self._checkpoint is None:
            self.history.starts = dict(state.positions)
            self.history.start_ceilings = {each: self._commits.ceiling(each) for each in state.positions}
            self._checkpoint = make_token(state.origin, state.positions)
        self._close_in_time(lambda: self._state is state)

    def put(self, batch: Batch) -> None:
        """Buffer a batch from the client core."""
        if self._state is not None and self._buffer is not None:
            self._buffer.put(batch)
            self._visit_soon()

    def end(self, error: RewindError | None) -> None:
        """Handle the error with which the client core has ended the subscription."""
        if self._buffer is not None:
            self._buffer.end(error)
            self._failed(self._buffer.error)

    def _visit_soon(self) -> None:
        if not self._is_visit_due:
            self._is_visit_due = True
            self._caller.later(self._work_us, self._visit)

    def _visit(self) -> None:
        self._is_visit_due = False
        if self._buffer is None:
            return
        event = self._buffer.pop()
        if event is not None:
            self._last_event = event
            self.history.steps.append(_step(event, self._commits))
            self._visit_soon()
        elif (wait_us := self._buffer.wait_us(self._caller.world.now_us)) is not None:
            self._caller.later(wait_us, self._visit_soon)
        self._save(self._buffer.checkpoint)

    def _save(self, checkpoint: str, *, is_told: bool = False) -> None:
        if self._is_unplaced and not any(parse_token("checkpoint", checkpoint)[1].values()):
            return
        if checkpoint != self._checkpoint or is_told:
            self._checkpoint = checkpoint
            self.history.reach(checkpoint, self._commits.ceiling, is_told=is_told)

    def _overtaken(self, error: EventsDeleted) -> None:
        self._caller.world.tally["subscriptions overtaken"] += 1
        if self._buffer is not None:
            self._save(self._buffer.checkpoint)
        self.history.errors.append((len(self.history.steps), str(error)))
        self._last_event = None  # It continues from a checkpoint.
        if error.checkpoint is not None:
            self._save(error.checkpoint, is_told=True)

    def _reached(self, leader: DataPartition) -> int | None:
        if self._buffer is None:
            return None
        positions = parse_token("checkpoint", self._buffer.checkpoint)[1]
        return positions.get(leader.partition, leader.index.position(self._context))

    def _close(self) -> None:
        if self._state is not None:
            if not self._buffer.ended:
                self._save(self._buffer.checkpoint)
            self._state.consumer = _Closed()
            self._machine.tell(partial(self._machine.core.subscriptions.remove, self._state))
        self._forget()

    def _forget(self) -> None:
        self._state = self._buffer = None
        self._is_visit_due = False


class Scanner:
    """A reader that pages through the context with `read_all`, from position 0 until it has reached the end once."""

    def __init__(self, caller: Caller, operation: Operation, calls: Calls) -> None:
        starts = dict.fromkeys(calls.partitions, 0)
        self.history = SubscriptionHistory(
            f"operation {operation.number}", calls.origin.context, operation.arguments, starts
        )
        self._caller = caller
        self._calls = calls
        self._checkpoint = make_token(calls.origin, starts)
        self._stall_us = operation.arguments.get("stall_ms", 0) * 1000

    def read_page(self) -> None:
        """Read the page after the checkpoint."""
        arguments = self.history.arguments
        options = _options(arguments) | {"reverse": False, "consistency": "linearizable", "at_least": None}
        read = self._calls.read_all(self._checkpoint, limit=arguments["limit"], timeout=None, **options)
        self._continue(read, LeasedRead(read, lambda: self._caller.machine.monotonic_us * 1000))

    def _continue(
        self,
        read: ContextRead | OrderedRead,
        leased: LeasedRead,
        accept: Callable[[Call], None] | None = None,
        call: Call | None = None,
    ) -> None:
        """Accept the result of a call, if there is one, and go on reading."""
        caller, history = self._caller, self.history
        try:
            if call is not None and call.error is not None:
                raise call.error
            if call is not None:
                accept(call)
            self._consume(read, leased)
        except EventsDeleted as error:
            caller.world.tally["reads overtaken"] += 1
            history.errors.append((len(history.steps), str(error)))
            self._checkpoint = error.checkpoint
            history.reach(self._checkpoint, caller.shared.commits.ceiling, is_told=True)
            self.read_page()
        except RewindError as error:
            caller.check_error(history.name, history.context, error)

    def _consume(self, read: ContextRead | OrderedRead, leased: LeasedRead) -> None:
        caller, resume = self._caller, partial(self._continue, read, leased)
        for event in chain.from_iterable(leased.rest()):
            self.history.steps.append(_step(event, caller.shared.commits))
            if self._stall_us:
                caller.later(self._stall_us, resume)
                self._stall_us = 0
                return
        with suppress(InvalidArgument):  # It has no checkpoint until all partitions have answered.
            self._checkpoint = leased.checkpoint
            self.history.reach(self._checkpoint, caller.shared.commits.ceiling)
        if (request := leased.reread_request()) is not None:
            caller.start(request, partial(resume, leased.accept_reread))
        elif read.full:
            caller.later(self.history.arguments["work_ms"] * 1000, self.read_page)
        elif (asked := read.next_request()) is not None:
            caller.start(asked[1], partial(resume, partial(leased.accept, asked[0])))


class _Closed:
    """The consumer of a closed subscription, which the client core may still have batches for."""

    def put(self, batch: Batch) -> None:
        """Drop a batch."""

    def end(self, error: RewindError | None) -> None:
        """Ignore the end."""


class Member(Consumer):
    """A member of a consumer group."""

    def __init__(self, caller: Caller, operation: Operation, history: GroupHistory) -> None:
        super().__init__(caller, operation, history.context)
        self._history = history
        self._random = source(caller.world.seed, self._name)
        self._deliveries: Deliveries | None = None
        self._in_hand: set[HeldEvent] = set()

    def _prepare(self, calls: Calls) -> tuple[StartPosition, Callable[[], None]]:
        self._history.may_skip |= self._arguments["skip_expired"]
        pending = calls.group(self._history.group, ATTEMPTS_MAX, None, None, "", None, self._history.may_skip)
        return pending.start_position, partial(self._join, pending)

    def _join(self, pending: PendingMember) -> None:
        machine, member = self._machine, self._random.randbytes(MEMBER_BYTES)
        spec = replace(pending.resolved_spec(), member=member, label=machine.name, window=self._arguments["window"])
        spec = replace(spec, ack_interval_us=self._arguments.get("ack_interval_ms", 100) * 1000)
        self._history.joined(spec.starts)

        def changed() -> None:
            self._caller.later(REACTION_US, partial(self._visit, deliveries))

        deliveries = Deliveries(nullcontext(), lambda: machine.monotonic_us, changed, machine.tell, lambda: None)
        self._deliveries = deliveries
        machine.tell(partial(machine.core.groups.join, spec, deliveries))
        self._close_in_time(lambda: self._deliveries is deliveries)

    def _visit(self, deliveries: Deliveries) -> None:
        if deliveries is not self._deliveries:
            return
        if deliveries.error is not None:
            self._failed(deliveries.error)
            return
        for partition in deliveries.claims:
            self._history.claimed_us.setdefault(partition, self._caller.world.now_us)
        while len(self._in_hand) < HANDS and (held := deliveries.take()):
            self._in_hand.add(held)
            self._record(held, is_settlement=False)
            self._caller.later(self._work_us, partial(self._settle, deliveries, held, held.attempts + 1))

    def _settle(self, deliveries: Deliveries, held: HeldEvent, attempt: int) -> None:
        if deliveries is not self._deliveries:
            return
        self._in_hand.discard(held)
        fails = not self._is_hurried and self._random.random() < self._arguments["failures"]
        if fails and self._random.random() < 0.8:
            deliveries.nack(held, attempt, self._random.randint(*RETRY_US))
        else:
            self._record(held, is_settlement=True)
            deliveries.park(held, attempt, f"{held.event.data.hex()} is bad") if fails else deliveries.ack(
                held, attempt
            )
        self._visit(deliveries)

    def _record(self, held: HeldEvent, *, is_settlement: bool) -> None:
        ceiling = self._commits.ceiling(held.claim.partition)
        self._history.deliveries.append(
            Delivery(held.event, ceiling, is_settlement, self._commits.copy_floor(held.claim.partition))
        )

    def _overtaken(self, error: EventsDeleted) -> None:
        self._caller.world.tally["groups overtaken"] += 1
        partitions = range(1, self._caller.world.shape.partitions + 1)
        self._history.errors.append(({each: self._commits.ceiling(each) for each in partitions}, str(error)))
        self._history.may_skip = True

    def _reached(self, leader: DataPartition) -> int | None:
        state = leader.index.groups.find(self._context, self._history.group)
        if state is None or self._deliveries is None or state.replays:
            return None
        self._history.checkpoints[leader.partition] = state.settled_through
        return state.settled_through

    def _close(self) -> None:
        deliveries = self._deliveries
        self._forget()
        if deliveries is not None:
            deliveries.end(None)
            self._machine.tell(partial(self._machine.core.groups.leave, deliveries))

    def _forget(self) -> None:
        self._deliveries = None
        self._in_hand.clear()
