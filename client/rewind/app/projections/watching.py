"""Watching a projection's checkpoint, whichever process runs it: `wait_for` and `lag`.

Both end in time, even if the database hangs, unless the checkpoint can be read only in the caller's thread.
"""

import sqlite3
from collections.abc import Iterable
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import cast

from rewind.app.base.deadline import REQUEST_MIN_S
from rewind.app.base.interrupts import raise_if_interrupt
from rewind.app.base.lag import age_of_next_event
from rewind.app.base.runtimes import now_s
from rewind.app.base.spans import ending
from rewind.app.base.time_limits import TimeLimits
from rewind.app.projections.checkpoint_access import CheckpointAccess
from rewind.app.projections.checkpoints.base import LockedError
from rewind.app.projections.checkpoints.drivers import first_line
from rewind.app.projections.checkpoints.positions import merged, origin_of
from rewind.app.projections.shared_poll import WAIT_MAX_S, WAIT_MIN_S, Reading, SharedPoll
from rewind.app.projections.source import Source
from rewind.app.projections.status import lacking_leader
from rewind.arguments import check_timeout
from rewind.errors import DeadlineExceeded, RewindError, Unavailable
from rewind.tokens import has_reached
from rewind_cluster.util.formatting import partition_list

LEADER_PROBE_US = 200_000  # `wait_for` must end within half a second after its timeout.

_BEHIND = "it is behind, has failed, or is not running"
_UNREADABLE = (
    "its checkpoint could not be read. Check the database, and if the callers hold all connections of a pool, give "
    "the projection a pool of its own"
)


def _left_s(deadline_s: float) -> float:
    """Return the timeout for the next request. Near the deadline, a request still gets enough time for its answer."""
    return max(deadline_s - now_s(), REQUEST_MIN_S)


def _is_behind(stored: str, token: str) -> bool:
    """Return whether a checkpoint surely has not reached a token. Across a restore, the two cannot be compared."""
    return not stored or (origin_of(stored) == origin_of(token) and not has_reached(stored, token))


class Watcher:
    """Says how far one projection is. No field changes, so any number of threads or tasks may call it."""

    def __init__(self, access: CheckpointAccess, source: Source) -> None:
        self._access, self._source, self._runtime = access, source, access.runtime
        self._name, self._status, self._shared_poll = access.name, access.status, access.shared_poll
        self._limits = TimeLimits(access.runtime)

    async def wait_for(self, tokens: str | Iterable[str | None] | None, timeout: float | None) -> None:
        """Wait until the stored checkpoint includes a token, or several."""
        timeout_s = self._runtime.timeout_s(timeout)
        deadline_s = now_s() + check_timeout(timeout_s) / 1e6
        is_several = isinstance(tokens, Iterable) and not isinstance(tokens, str | bytes)
        awaited = merged(cast("Iterable[object]", tokens) if is_several else [tokens])
        spans = self._runtime.spans
        with ending(spans.begin_wait(self._runtime.context_name, self._name)) if spans else nullcontext():
            for token in awaited:
                await self._wait_for_one(token, timeout_s, deadline_s)

    async def _wait_for_one(self, token: str, timeout_s: float, deadline_s: float) -> None:
        cluster_id, is_converted, pause_s = origin_of(token).cluster_id, False, WAIT_MIN_S
        reading, has_read, end_s = self._shared_poll.join(), False, now_s() + _left_s(deadline_s)
        await self._shared_poll.wait_for_runner(partial(_is_behind, token=token), timeout_s)
        try:
            while True:
                reading = await self._next_reading(reading.number, token, deadline_s, end_s) or reading
                stored, has_read = reading.stored, has_read or reading.is_answer
                cause, why_frozen = self._judge(reading, token, is_converted=is_converted)
                if stored and origin_of(stored).cluster_id == cluster_id:
                    if has_reached(stored, token):
                        break
                elif stored and not is_converted:
                    convert = partial(self._in_this_cluster, stored, token, _left_s(deadline_s))
                    token = await self._limits.run(convert, _left_s(deadline_s), "the cluster")
                    cluster_id, is_converted = origin_of(token).cluster_id, True
                if why_frozen:
                    raise DeadlineExceeded(
                        f"projection {self._name!r} has not reached the token, and {why_frozen}"
                    ) from cause
                if now_s() >= deadline_s:
                    text = f"projection {self._name!r} has not reached the token in {timeout_s:g} s"
                    raise DeadlineExceeded(
                        f"{text}: {await self._why_behind() if has_read else _UNREADABLE}"
                    ) from cause
                await self._runtime.sleep(pause_s)
                pause_s = min(1.5 * pause_s, WAIT_MAX_S)
        finally:
            reading, cause = Reading(0), None  # avoids a reference cycle; see `SharedPoll.next_after`
        self._status.note_checkpoint(stored)
        if self._access.checkpoint.needs_purge:
            await self._limits.run(self._access.checkpoint.purge, _left_s(deadline_s), "the database")

    async def _why_behind(self) -> str:
        """Ask the partitions' leaders, because the projection may be running in another process."""
        silent = await self._runtime.silent_partitions(LEADER_PROBE_US) if self._source.selection["ordered"] else []
        return f"{_BEHIND}; {lacking_leader(silent)}" if silent else _BEHIND

    async def _next_reading(self, seen: int, token: str, deadline_s: float, end_s: float) -> Reading | None:
        """Return a newer reading. A caller that may see another database or snapshot than the others reads alone."""
        poll = SharedPoll(self._runtime) if self._access.checkpoint.is_bound_to_thread else self._shared_poll
        seen = seen if poll is self._shared_poll else poll.join().number
        return await poll.next_after(seen, partial(self._stored, deadline_s, poll, token), end_s)

    def _judge(self, reading: Reading, token: str, *, is_converted: bool) -> tuple[Exception | None, str]:
        """Return the temporary error that delays the projection, if any, and the reason if waiting cannot help.

        A permanent error is raised instead.
        """
        cause, why_frozen = reading.error or self._status.error, ""
        try:
            if reading.stored and origin_of(reading.stored) != origin_of(token):
                self._access.check_origin(reading.stored)
            if reading.is_answer and (is_converted or _is_behind(reading.stored, token)):
                why_frozen = self._access.checkpoint.why_frozen()
        except Exception as error:  # noqa: BLE001 - the database may come back in time
            cause = error
        if cause and self._access.is_permanent(cause):
            raise self._status.as_caught(cause)
        return cause, why_frozen

    async def _in_this_cluster(self, stored: str, token: str, timeout_s: float) -> str:
        """Return a token of the store's own cluster that includes `token`.

        The read raises if `stored` or `token` belongs to an unrelated cluster, or covers events that were lost in a
        restore.
        """
        reader = self._runtime.store.read_all(after=stored, at_least=token, limit=0, ordered=False, timeout=timeout_s)
        await self._runtime.consume(reader, bool)
        return await self._runtime.present_checkpoint()

    async def lag(self, timeout: float | None) -> timedelta:
        """Return the age of the oldest event that the stored checkpoint lacks, or zero."""
        deadline_s = now_s() + check_timeout(self._runtime.timeout_s(timeout)) / 1e6
        while True:
            try:
                stored = self._access.check_origin(await self._stored(deadline_s, SharedPoll(self._runtime)))
                break
            except RewindError:
                raise
            except Exception as error:
                raise_if_interrupt(error)
                if not isinstance(error, LockedError) or now_s() >= deadline_s:
                    text = f"the checkpoint of projection {self._name!r} cannot be read: {first_line(error)}"
                    raise Unavailable(text) from error
            await self._runtime.sleep(WAIT_MAX_S)
        with self._source.explaining_expiry():
            left_s = _left_s(deadline_s)
            age = partial(
                age_of_next_event,
                self._runtime,
                stored or None,
                left_s,
                **self._source.selection | {"skip_expired": False},
            )
            try:
                return await self._limits.run(age, left_s, "the cluster")
            except DeadlineExceeded as error:
                if not (silent := await self._runtime.silent_partitions(LEADER_PROBE_US)):
                    raise
                text = f"no leader answers for {partition_list(silent)}"
                raise DeadlineExceeded(f"the lag of projection {self._name!r} is unknown: {text}") from error

    async def _stored(self, deadline_s: float, poll: SharedPoll, awaited: str = "") -> str:
        """Return the stored checkpoint in time, even if the driver would wait for ever, and record it in `poll`."""
        return await self._access.in_any_database(partial(self._stored_in_time, deadline_s, poll, awaited))

    async def _stored_in_time(self, deadline_s: float, poll: SharedPoll, awaited: str) -> str:
        read = partial(self._read, poll, deadline_s)
        limit_s = _left_s(deadline_s)
        if awaited and self._access.checkpoint.connects_for_each_read:
            read = partial(self._read_until, awaited, poll, deadline_s)
            limit_s = _left_s(deadline_s + REQUEST_MIN_S)  # Its last read begins at the deadline.
        if not self._access.checkpoint.is_bound_to_thread:
            try:
                return await self._limits.run(read, limit_s, "the database")
            except sqlite3.ProgrammingError, AttributeError:  # `begin` has a connection for the caller's thread only.
                pass
        return await self._read(poll, deadline_s)

    async def _read(self, poll: SharedPoll, deadline_s: float) -> str:
        return await poll.record(partial(self._access.checkpoint.read_within, _left_s(deadline_s)))

    async def _read_until(self, token: str, poll: SharedPoll, deadline_s: float) -> str:
        """Read the checkpoint on one connection, until it may have reached the token or `wait_for` must give up."""
        pause_s = WAIT_MIN_S
        async with self._access.checkpoint.kept_open():
            while True:
                stored = await self._read(poll, deadline_s)
                has_ended = self._status.error and self._access.is_permanent(self._status.error)
                if has_ended or not _is_behind(stored, token) or now_s() >= deadline_s:
                    return stored
                await self._runtime.sleep(pause_s)
                pause_s = min(1.5 * pause_s, WAIT_MAX_S)
