"""The runner of a projection: it reads batches of events, and commits each together with its checkpoint.

Any number of runners may share a checkpoint. Each locks it, skips the events that it already covers, and stores the
highest position of each partition. So each event takes effect once.
"""

import json
import logging
import traceback
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from rewind.app.checkpoints import Clear, checkpoint_in
from rewind.app.runtimes import Runtime, now_s, resolve
from rewind.arguments import check_timeout
from rewind.core.feed import NOW, Now
from rewind.errors import Closed, DeadlineExceeded, RewindError
from rewind.events import Event
from rewind.tokens import Origin, has_reached, make_token, parse_token

POLL_S = 0.1  # the longest delay in noticing `stop`, or a timer that has become due
POLL_EVENTS_MAX = 500  # Decoding this many holds an event loop for a few milliseconds.
REBUILD_CHECK_S = 1.0  # the longest delay in noticing a rebuild
RETRY_MAX_S = 30.0
# `wait_for` asks the database at growing intervals, because the runner may be in another process.
WAIT_MIN_S = 0.001
WAIT_MAX_S = 0.05

log = logging.getLogger("rewind.app")


class ProjectionFailed(RewindError):  # noqa: N818 - public names have no "Error" suffix
    """A projection could not decode or apply `event`. The original error is its `__cause__`."""

    def __init__(self, name: str, event: Event) -> None:
        super().__init__(f"projection {name!r} failed at event {event.version} of stream {event.stream!r}")
        self._name = name
        self.event = event

    def __reduce__(self) -> tuple[type, tuple[str, Event]]:
        return type(self), (self._name, self.event)  # The event is not in `args`, because `repr` would show its data.


def describe(error: BaseException) -> str:
    """Return a handler's error for the log: its class and traceback, but no foreign message, which may quote data."""
    if isinstance(error, RewindError):
        return f"{error}: {describe(error.__cause__)}" if error.__cause__ else str(error)
    return f"{type(error).__name__}\n{''.join(traceback.format_tb(error.__traceback__))}".rstrip()


def origin_of(token: str) -> Origin:
    """Return the cluster and the context of a token or checkpoint."""
    return parse_token("token", token)[0]


def positions_of(checkpoint: str) -> dict[int, int]:
    """Return the positions of a checkpoint by partition."""
    return parse_token("checkpoint", checkpoint)[1]


def _includes(checkpoint: str, token: str) -> bool:
    return bool(checkpoint) and origin_of(checkpoint) == origin_of(token) and has_reached(checkpoint, token)


class Runner(ABC):
    """Applies the events that `selection`, the filter of `subscribe` and `read_all`, lets through."""

    def __init__(self, runtime: Runtime, name: str, begin: object, batch: int, **selection: Any) -> None:
        self.name = name
        self.error: Exception | None = None
        self.is_stopping = False
        self._runtime = runtime
        self._checkpoint = checkpoint_in(runtime, begin, name, json.dumps(selection, sort_keys=True))
        self._batch = batch
        self._selection = selection

    @abstractmethod
    async def _apply(self, tx: Any, events: Sequence[Event]) -> None:
        """Change the read model."""

    async def _when_caught_up(self) -> bool:
        """Do other work between two batches, and return whether more of it may be waiting."""
        return False

    async def check(self) -> None:
        """Raise what would end `run` at once. Other errors are left to it, which logs and retries them."""
        try:
            await self.prepare()
        except Exception as error:
            if self._is_permanent(error):
                raise

    async def prepare(self) -> str:
        """Check the database, and return the checkpoint to start from."""
        await self._checkpoint.prepare()
        return await self._checkpoint.read()

    async def rebuild(self, clear: Clear) -> None:
        """Empty the read model, and send all runners back to the start."""
        await self._checkpoint.reset(clear)
        self.error = None

    async def run(self) -> None:
        """Follow the context until `is_stopping` or a permanent error."""
        pause_s = POLL_S
        while not self.is_stopping:
            try:
                async with self._checkpoint.kept_open():
                    await self._follow()
            except Exception as error:
                pause_s = min(2 * pause_s, RETRY_MAX_S) if self.error else POLL_S
                self.error = error
                summary = f"{type(error).__name__}: {error}".partition("\n")[0]  # Further lines may quote a row.
                text = describe(error) if isinstance(error, RewindError) else summary
                if self._is_permanent(error):
                    log.log(
                        logging.INFO if isinstance(error, Closed) else logging.ERROR, "%r ends: %s", self.name, text
                    )
                    raise
                log.error("%r will try again in %.1f s: %s", self.name, pause_s, text)  # noqa: TRY400 - see `describe`
                await self._pause(pause_s)

    def _is_permanent(self, error: Exception) -> bool:
        if isinstance(error, ProjectionFailed):
            return not self._checkpoint.can_roll_back
        return isinstance(error, RewindError) and not error.retriable

    async def _pause(self, seconds: float) -> None:
        """Wait before a retry, but not beyond a stop or a rebuild."""
        end_s, check_s, before = now_s() + seconds, 0.0, ""
        while not self.is_stopping and now_s() < end_s:
            if now_s() >= check_s:
                with suppress(Exception):  # The retry reports what is wrong with the database.
                    stored = await self._checkpoint.read()
                    if before and not _includes(stored, before):
                        return
                    before = stored
                check_s = now_s() + REBUILD_CHECK_S
            await self._runtime.sleep(POLL_S)

    async def _follow(self) -> None:
        """Apply events as they come. Return at a stop, or if the stored checkpoint has gone back."""
        start, check_s, is_busy = await self.prepare(), 0.0, False
        subscription: Any = await resolve(self._runtime.store.subscribe(after=start or None, **self._selection))
        try:
            while not self.is_stopping:
                events = await self._poll(subscription, 0 if is_busy else POLL_S)
                if (end := subscription.checkpoint) != start:
                    if not await self._commit(start, events, end):
                        return
                    start = end
                elif now_s() >= check_s:
                    if not _includes(await self._checkpoint.read(), start):
                        return
                    await self._checkpoint.purge()
                    check_s = now_s() + REBUILD_CHECK_S
                is_busy = subscription.caught_up and await self._when_caught_up()
                if (events or subscription.caught_up) and not isinstance(self.error, ProjectionFailed):
                    self.error = None
                self._forget_failure_before(end)
        finally:
            await resolve(subscription.close())

    async def _poll(self, subscription: Any, timeout_s: float) -> list[Event]:
        """Return a batch of the events that have arrived. Other tasks run while a large one is collected."""
        events: list[Event] = []
        while True:
            more = await resolve(subscription.poll(min(POLL_EVENTS_MAX, self._batch - len(events)), timeout_s))
            events += more
            if len(more) < POLL_EVENTS_MAX or len(events) == self._batch:
                return events
            timeout_s = 0
            await self._runtime.sleep(0)

    def _forget_failure_before(self, checkpoint: str) -> None:
        error = self.error
        if isinstance(error, ProjectionFailed):
            position = positions_of(checkpoint).get(error.event.partition, 0)
            if position >= error.event.position:
                self.error = None

    async def catch_up(self) -> None:
        """Apply all events that exist now."""
        async with self._checkpoint.kept_open():
            while not await self._read_to_end(await self.prepare()):
                pass
            await self._checkpoint.purge()

    async def _read_to_end(self, start: str) -> bool:
        reader = self._runtime.store.read_all(after=start or None, **self._selection)
        events: list[Event] = []

        def take(event: Event) -> bool:
            events.append(event)
            return len(events) == self._batch

        while True:
            await self._runtime.consume(reader, take)
            if reader.checkpoint != start and not await self._commit(start, events, reader.checkpoint):
                return False
            if len(events) < self._batch:
                return True
            start = reader.checkpoint
            events.clear()

    async def _commit(self, start: str, events: Sequence[Event], end: str) -> bool:
        """Do what `_commit_all` does. If an event fails, commit those before it, and raise."""
        try:
            return await self._commit_all(start, events, end)
        except ProjectionFailed as failure:
            if self._checkpoint.can_roll_back and (index := events.index(failure.event)):
                before = {event.partition: event.position - 1 for event in reversed(events[index:])}
                await self._commit(start, events[:index], make_token(origin_of(end), positions_of(end) | before))
            raise

    async def _commit_all(self, start: str, events: Sequence[Event], end: str) -> bool:
        """Apply the events between two checkpoints. Return False if the read model is not even at `start`."""
        async with self._checkpoint.update() as update:
            if (stored := update.checkpoint) != start:  # Another runner has moved it.
                if (start and not _includes(stored, start)) or origin_of(stored) != origin_of(end):
                    return False
                done = positions_of(stored)
                events = [event for event in events if event.position > done[event.partition]]
                highest = {partition: max(at, done[partition]) for partition, at in positions_of(end).items()}
                end = make_token(origin_of(end), highest)
            await self._apply(update.tx, events)
            update.checkpoint = end
            update.has_tombstone = any(event.is_tombstone for event in events)
        self._forget_failure_before(end)
        return True

    async def wait_for(self, token: str | None, timeout_s: float) -> None:
        """Wait until the stored checkpoint includes a token."""
        deadline_s, pause_s = now_s() + check_timeout(timeout_s) / 1e6, WAIT_MIN_S
        if token is None:
            return
        cluster_id, is_converted = origin_of(token).cluster_id, False
        while True:
            stored, cause = "", self.error
            try:
                stored = await self._checkpoint.read()
            except Exception as error:  # noqa: BLE001 - the database may be down, or no runner has created the table
                cause = error
            if cause and self._is_permanent(cause):
                raise cause
            if stored and origin_of(stored).cluster_id == cluster_id:
                if has_reached(stored, token):
                    break
            elif stored and not is_converted:
                token = await self._in_this_cluster(stored, token, timeout_s)
                cluster_id, is_converted = origin_of(token).cluster_id, True
            if now_s() >= deadline_s:
                text = f"projection {self.name!r} has not reached the token in {timeout_s:g} s"
                raise DeadlineExceeded(f"{text}: it is behind, has failed, or is not running") from cause
            await self._runtime.sleep(pause_s)
            pause_s = min(1.5 * pause_s, WAIT_MAX_S)
        self._forget_failure_before(stored)
        await self._checkpoint.purge()

    async def _in_this_cluster(self, stored: str, token: str, timeout_s: float) -> str:
        """Return a token that includes this one. The read refuses what is foreign, or was lost in a restore."""
        reader = self._runtime.store.read_all(after=stored, at_least=token, limit=0, timeout=timeout_s)
        await self._runtime.consume(reader, bool)
        return await self._checkpoint_at(NOW)

    async def _checkpoint_at(self, after: Now | None) -> str:
        """Return the checkpoint of the present, or for None the one before the oldest event that has not expired."""
        subscription: Any = await resolve(self._runtime.store.subscribe(after=after, types=["$deleted"]))
        checkpoint: str = subscription.checkpoint
        await resolve(subscription.close())
        return checkpoint
