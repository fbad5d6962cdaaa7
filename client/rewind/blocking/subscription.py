"""The blocking subscription: an iterator over a buffer of events, which the client's I/O thread fills."""

import weakref
from collections.abc import Iterator
from functools import partial
from types import TracebackType
from typing import Self

from rewind.core.copies.buffer import LeasedBuffer
from rewind.core.feed import Batch, SubscriptionState
from rewind.core.receiving.receive_buffer import check_poll
from rewind.engine.interrupts import subscription_error
from rewind.engine.thread import Engine, now_us
from rewind.errors import RewindError
from rewind.events import Event
from rewind_cluster.util.interruptible import InterruptibleCondition


class Subscription(Iterator[Event]):
    """Every event of the context after a checkpoint, from `Store.subscribe`: first the past, then live, without end.

    Use it as a context manager, or `close` it. Events of one partition come in order, those of several as they arrive
    or, with `ordered`, in the total order. It retries after every error except `ContextNotFound`, `InvalidArgument`,
    `TooLarge`, `AccessDenied`, `EventsDeleted`, `ProtocolError` (which includes `EventsLost`), the subscription limit
    (`Overloaded`), and `Closed` from its client. It logs failures that persist. `Store.subscribe_stream` returns one
    for a single stream.

    Every ten seconds it checks its replica, and moves to another if that is over two seconds behind the leader. If no
    replica can serve it for ten seconds, it logs a WARNING on `rewind.client`; an ordered subscription names the
    partition that it waits for. Dropping the last reference also closes a subscription.
    """

    def __init__(self, engine: Engine, state: SubscriptionState, timeout_us: int) -> None:
        self._engine = engine
        self._state = state
        self._timeout_us = timeout_us
        subscriptions = engine.core.subscriptions
        self._buffer = _BlockingBuffer(LeasedBuffer(state, subscriptions, engine.run_in_core, now_us))
        state.consumer = self._buffer
        engine.register_consumer(self._buffer, partial(subscriptions.add, state))
        # Unsubscribe on garbage collection too, because a caller that leaves its loop with `break` may never close it.
        self._leave = weakref.finalize(self, engine.run_in_core, partial(subscriptions.remove, state))
        self._leave.atexit = False

    @property
    def checkpoint(self) -> str:
        """The checkpoint after the event just yielded, as plain text. To resume, pass it to `subscribe` as `after`."""
        self._engine.check_process()
        return self._buffer.checkpoint

    @property
    def caught_up(self) -> bool:
        """Whether all events were yielded that existed when each partition's replica was last asked for them.

        It becomes true with the last past event or, if there is none, while waiting for the first live one. So a loop
        can stop at the event after which it is true. To identify the last past event, the subscription may hold it back
        until all partitions have answered, but at most a second after the last catch-up message. After that second the
        event is yielded with `caught_up` still false. For an ordered subscription the past ends at the cluster's time
        when it began, and this one-second limit does not apply.

        A loop that breaks at `caught_up` blocks if there is no past event. To catch up and stop, use `read_all`.
        """
        self._engine.check_process()
        return self._buffer.caught_up

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        self._engine.check_process()
        self._engine.check_thread()
        event = self._buffer.take()
        if event is None:
            raise StopIteration
        return event

    def poll(self, max_events: int = 100, timeout: float | None = None) -> list[Event]:
        """Return the events that have arrived, `max_events` at most; wait for the first, never for more.

        `timeout`: seconds to wait, 0 for not at all, by default the client's. The list is empty if no event came in
        time, or if the subscription is closed meanwhile. `checkpoint` then covers exactly the events returned so far,
        and those that the filter has skipped, so it can advance even if the list is empty.

        Raises what the iteration raises, and `Closed` once the subscription is closed.

        The call may take a second longer than `timeout` while it checks that old buffered events were not deleted. Any
        reader that cannot reach a partition stops handing out its buffered events after five seconds. Groups and
        unordered subscriptions go on with the other partitions.

        >>> result = store.append("order-1", [NewEvent("OrderPlaced", b"{}"), NewEvent("OrderPaid", b"")])
        >>> with store.subscribe_stream("order-1") as subscription:
        ...     [event.type for event in subscription.poll(max_events=100, timeout=5)]
        ...     subscription.poll(timeout=0)
        ['OrderPlaced', 'OrderPaid']
        []
        """
        wait_us = check_poll(max_events, timeout, self._timeout_us)
        self._engine.check_process()
        self._engine.check_thread()
        return self._buffer.poll(max_events, wait_us)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End the iteration, in whichever thread it waits. Closing again has no effect."""
        if self._engine.is_ours:  # A forked child must not end its parent's subscription.
            self._buffer.end(None)
            self._leave()


class _BlockingBuffer:
    """A receive buffer behind a lock: the I/O thread fills it, and other threads empty it."""

    def __init__(self, inner: LeasedBuffer) -> None:
        self._inner = inner
        self._interruption: RewindError | None = None  # After one, the checkpoint may be past undelivered events.
        self._changed = InterruptibleCondition()

    @property
    def checkpoint(self) -> str:
        with self._changed:
            if self._interruption:
                raise self._interruption
            return self._inner.checkpoint

    @property
    def caught_up(self) -> bool:
        with self._changed:
            return self._inner.caught_up

    def put(self, batch: Batch) -> None:
        with self._changed:
            self._inner.put(batch)
            # A batch without events matters only if it may release an event that the buffer holds back.
            if batch.rows.count or self._inner.is_holding:
                self._changed.notify_all()

    def end(self, error: RewindError | None) -> None:
        with self._changed:
            self._inner.end(error)
            self._changed.notify_all()

    def poll(self, max_events: int, left_us: int) -> list[Event]:
        """Return the buffered events, waiting `left_us` at most for the first."""
        inner, deadline_us = self._inner, now_us() + left_us
        with self._changed:
            inner.check_open()
            while not inner.ended:
                try:
                    events = inner.poll(max_events)
                except BaseException as error:
                    self._interruption = subscription_error(error)
                    self.end(self._interruption)
                    raise
                if events:
                    return events
                if reread_us := inner.reread_wait_us(now_us()):
                    self._changed.wait(reread_us / 1e6)
                    left_us = min(left_us, deadline_us - now_us())
                    continue
                held_us = inner.wait_us(now_us())  # how long an event is still held back, see `caught_up`
                if left_us <= 0:
                    break
                wait_us = left_us if held_us is None else min(left_us, held_us)
                if not self._changed.wait(wait_us / 1e6):
                    left_us -= wait_us  # the wait counts even if a test has frozen the clock
                left_us = min(left_us, deadline_us - now_us())
        if inner.error is not None:
            raise inner.error
        return []

    def take(self) -> Event | None:
        """Wait for the next event and return it, or None at the end."""
        with self._changed:
            while not self._inner.ended:
                try:
                    event = self._inner.pop()
                except BaseException as error:
                    self._interruption = subscription_error(error)
                    self.end(self._interruption)
                    raise
                if event is not None:
                    return event
                wait_us = self._inner.wait_us(now_us())
                self._changed.wait(None if wait_us is None else wait_us / 1e6)
        if self._inner.error is not None:
            raise self._inner.error
        return None
