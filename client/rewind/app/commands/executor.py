"""The executor: the shared state of one `Commands` object, and each call's wait for its streams."""

from collections.abc import Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import datetime
from functools import partial
from os import getpid
from threading import get_ident
from typing import Any

from rewind.app.base.deadline import Deadline
from rewind.app.base.runtimes import Blocking, Runtime, now_s
from rewind.app.base.spans import CommandSpan
from rewind.app.codec import Metadata
from rewind.app.commands.busy_streams import BusyStreams
from rewind.app.commands.cache import Borrowed, Cache, StreamLock, wait_for_stream_s
from rewind.app.commands.closing_events import needed_ids
from rewind.app.commands.command_reads import CommandReads
from rewind.app.commands.command_spans import in_own_span
from rewind.app.commands.first_reads import FirstReads
from rewind.app.commands.folding import Loader
from rewind.app.commands.history import load_past
from rewind.app.commands.model import Model
from rewind.app.commands.outcomes import REPEATED_REACTION, START_OVER, Outcome, unchanged
from rewind.app.commands.repeated_decisions import check_list
from rewind.app.commands.requests import Decide, Expected, Request, check_expected
from rewind.app.commands.shared_appends import Share
from rewind.app.commands.speculation import Speculation, no_pauses
from rewind.app.commands.stream_commands import Command, Result
from rewind.app.frozen_formats.command_ids import CommandId, key_of
from rewind.arguments import check_stream
from rewind.errors import InvalidArgument, StorageFull, Unavailable
from rewind.events import NO_STREAM

LOAD_WAIT_S = 0.5  # An append that takes this long is stuck, so `load` no longer waits for its cache entry.


class Executor[S, E]:
    """Runs the commands and loads of one `Commands` object, from any thread or task."""

    def __init__(self, runtime: Runtime, model: Model[S, E], cache_bytes: int, *, speculative: bool) -> None:
        self.runtime = runtime
        self.model = model
        self.busy_streams = BusyStreams()
        self.first_reads = FirstReads()
        self.paused_guesses = no_pauses()
        self._is_speculative = speculative
        self._cache: Cache[S] = Cache(cache_bytes)
        self._pid = getpid()

    def _era(self) -> int:
        """Return the store's era (see `speculation`), or 0 unless commands are speculative."""
        return self.runtime.era() if self._is_speculative else 0

    async def load(
        self, stream: str, version: int | None, until: datetime | int | None, timeout: float | None
    ) -> Outcome[S, E]:
        """Return a stream's state. Only a `timeout` of the call's own ends a fold that advances."""
        runtime, stream = self.runtime, check_stream(stream)
        deadline = Deadline(runtime.timeout_s(timeout), is_strict=timeout is not None)
        if not runtime.spans:
            return await self._load(stream, version, until, deadline)
        work = partial(self._load, stream, version, until, deadline)
        return await in_own_span(runtime, "load", [stream], deadline, lambda _: work())

    async def _load(
        self, stream: str, version: int | None, until: datetime | int | None, deadline: Deadline
    ) -> Outcome[S, E]:
        runtime, model = self.runtime, self.model
        if version is not None or until is not None:
            return await load_past(runtime, model, deadline, stream, version, until)
        loader = Loader(runtime, model, deadline, self._cache.capacity if deadline.is_strict else 0, self._era())
        wait_s = _LoadWait(deadline, is_blocking=isinstance(runtime, Blocking))
        with suppress(_BusyError):
            async with self._borrow(runtime, [stream], wait_s) as borrowed:
                await borrowed.end_shared_appends(runtime, partial(wait_s.for_holder, borrowed.locks[stream]))
                entries = borrowed.entries
                if stream not in entries or not entries[stream].freshness.is_confirmed_since(deadline.began_s):
                    await borrowed.fold(loader, stream)
                return unchanged(entries[stream])
        return unchanged(await Loader(runtime, model, deadline).load_whole(stream))

    def request(
        self,
        streams: Sequence[str],
        decide: Decide[S],
        command_id: CommandId,
        metadata: Metadata,
        timeout: float | None,
        expected: int = Expected.UNCHECKED,
    ) -> Request:
        """Check the arguments of an application's command, whose deadline begins now."""
        streams = [check_stream(stream) for stream in check_list("streams", streams)]
        keys = {stream: key_of(command_id, stream) for stream in streams}
        if not streams or len(keys) < len(streams):
            raise InvalidArgument("streams must name at least one stream, and none twice")
        deadline = Deadline(self.runtime.timeout_s(timeout))
        return Request(keys, decide, deadline, *self.model.with_blocks(metadata), check_expected(expected))

    def start_request(
        self, stream: str, events: object, command_id: CommandId, metadata: Metadata, timeout: float | None
    ) -> Request:
        """Return the command that begins a stream."""
        decision = [check_list("events", events)]
        request = self.request([stream], lambda _: decision, command_id, metadata, timeout, NO_STREAM)
        return request._replace(is_start=True)

    def execute(self, request: Request) -> Coroutine[Any, Any, list[Outcome[S, E]]]:
        """Execute a command, and return an outcome for each stream. A repeated reaction has none."""
        if not self.runtime.spans:
            return self._execute(request)
        work = partial(self._execute_timed, request)
        return in_own_span(self.runtime, "execute", request.keys, request.deadline, work)

    async def _execute_timed(self, request: Request, span: CommandSpan) -> list[Outcome[S, E]]:
        return await self._execute(request._replace(decide=span.timed(request.decide)))

    async def _execute(self, request: Request) -> list[Outcome[S, E]]:
        runtime, busy_streams = self.runtime, self.busy_streams
        try:
            while True:
                async with self.borrow(runtime, request) as borrowed:
                    pause_s = busy_streams.pause_s(*request.keys) if request.cause else 0
                    result = START_OVER if pause_s else await self.take_turn(runtime, request, borrowed)
                    if isinstance(result, Share) and not any(lock.waiters for lock in borrowed.locks.values()):
                        await borrowed.end_shared_appends(runtime)
                    if request.cause and not pause_s:
                        busy_streams.was_written(*request.keys)
                if pause_s:
                    await runtime.sleep(pause_s)
                outcomes = await result.outcomes(runtime, request.deadline) if isinstance(result, Share) else result
                if outcomes is not START_OVER:
                    return [] if outcomes is REPEATED_REACTION else outcomes
        except Unavailable as error:
            if full := self.full_disk(request):
                raise full from error
            raise

    def full_disk(self, request: Request) -> StorageFull | None:
        """Return the error for a command whose time is over, if it has waited for appends that a full disk refuses."""
        stream, deadline = next(iter(request.keys)), request.deadline
        if deadline.has_passed and (text := self.runtime.full_disk(stream, deadline.timeout_s)):
            return StorageFull(
                f"the command on {stream!r} did not finish in {deadline.timeout_s:g} s: {text}; nothing was written: "
                "free disk space on the nodes"
            )
        return None

    def borrow(self, runtime: Runtime, request: Request) -> AbstractAsyncContextManager[Borrowed[S]]:
        """Wait for a command's streams until its deadline."""
        return self._borrow(runtime, request.keys, partial(wait_for_stream_s, request.deadline))

    def _borrow(self, runtime: Runtime, streams: Any, wait_s: Any) -> AbstractAsyncContextManager[Borrowed[S]]:
        # A lock from before a fork has no holder. So the call raises `Closed`, or with a proxy gets a new cache.
        runtime.engine.check_open()
        if self._pid != getpid():
            self._cache, self._pid = Cache(self._cache.capacity), getpid()
        return self._cache.borrow(runtime, streams, wait_s)

    async def take_turn(
        self,
        runtime: Runtime,
        request: Request,
        borrowed: Borrowed[S],
        *,
        has_successor: bool = False,
        must_join: bool = False,
    ) -> Result[S, E]:
        """Run a command on its borrowed streams, in their shared append if it can join that.

        With `must_join`, a command that cannot join does nothing, and gets `START_OVER`.
        """
        model, deadline = self.model, request.deadline
        loader = Loader(runtime, model, deadline, self._cache.capacity, self._era())
        if model.closing_class:
            loader.needed_ids = needed_ids(model, request.cause, has_id=any(request.keys.values()))
        reads = CommandReads(runtime, loader, request, borrowed, self.first_reads)
        command = Command(runtime, model, request, borrowed, reads, has_successor=has_successor)
        for stream, lock in borrowed.locks.items():
            if lock.shared and command.may_join(lock.shared):
                return await command.join(lock.shared)
            if must_join:
                return START_OVER
            if lock.shared:
                await borrowed.end_shared_appends(runtime, partial(wait_for_stream_s, deadline, stream, lock))
        if deadline.lost_races:  # After a shared append has lost a race, the first member to come back pauses for all.
            await runtime.sleep(deadline.backoff_s())
        # `start` may always guess, because no function of the caller would run on a wrong guess.
        if request.is_start or (self._is_speculative and len(request.keys) == 1 and not has_successor):
            paused = no_pauses() if request.is_start else self.paused_guesses  # Its wrong guess wastes no decision.
            return await Speculation(runtime, model, request, borrowed, command, paused).run()
        return await command.run()


class _BusyError(Exception):
    """Ends the wait of a `load` for a stream's cache entry, so that it folds without the cache."""


class _LoadWait:
    """The wait of one `load` for its stream. It outwaits a fold, because a second one would only slow that down."""

    def __init__(self, deadline: Deadline, *, is_blocking: bool) -> None:
        self._deadline, self._is_blocking = deadline, is_blocking
        self._since_s = deadline.began_s  # when the holder was last seen to fold
        self._folded = 0  # the version that it had reached then

    def __call__(self, _: str, lock: StreamLock[Any]) -> float:
        """Return how long to wait before the next call, or raise."""
        if self._is_blocking and lock.thread == get_ident():  # It has called `decide`, or waits in the same bulk job.
            raise _BusyError
        return self.for_holder(lock)

    def for_holder(self, lock: StreamLock[Any]) -> float:
        """Do the same for another thread's or task's work on the stream."""
        deadline = self._deadline
        if loader := lock.loader:
            if not deadline.is_strict and loader.version != self._folded:
                deadline.begin_again()
            self._since_s, self._folded = now_s(), loader.version
            return min(LOAD_WAIT_S, deadline.left_s())
        waited_s, limit_s = now_s() - self._since_s, deadline.timeout_s / 2
        if waited_s >= limit_s or (waited_s >= LOAD_WAIT_S and lock.waits_for_append):
            raise _BusyError
        return min(LOAD_WAIT_S, limit_s - waited_s)
