"""The calls that delete events, the same for the blocking and the asyncio store.

`delete_stream`, `truncate_stream` and `erase` each append a tombstone event with a deletion request. Unless they are
forced, the first two wait beforehand until the consumer groups have *settled* (acknowledged or parked) the events.
A deletion is a generator of steps: it yields each call to make, and is sent its result or thrown its error. All steps
share one deadline.
"""

from collections.abc import Awaitable, Callable, Generator, Iterable
from os import urandom
from typing import Any, TypeVar

from rewind import arguments
from rewind.core.append import Append
from rewind.core.request_types import ReadConsistency, StreamChunk, read_chunk
from rewind.core.requests import Call
from rewind.engine.calls import Calls
from rewind.engine.clock import now_us
from rewind.engine.group_admin import Listing, list_groups
from rewind.errors import (
    DeadlineExceeded,
    EventsDeleted,
    GroupBehind,
    InvalidArgument,
    RewindError,
    Unavailable,
    WrongExpectedVersion,
)
from rewind.events import ALL, ANY, NO_STREAM, AppendResult
from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.names import shown

T = TypeVar("T")
Steps = Generator[Call, Any, T]

POLL_US = 50_000  # Group members report their acknowledgements at this interval, so polling faster would gain nothing.

_check_request = arguments.with_client_errors(DeletionRequest.check)


def delete_request() -> DeletionRequest:
    """Return the request to delete a whole stream."""
    return DeletionRequest(Tombstone.DELETED)


def truncate_request(before: object) -> DeletionRequest:
    """Return the request to delete the events below version `before`."""
    if type(before) is not int:
        raise InvalidArgument(f"before {shown(before)} is not a version: give 1 or more")
    return DeletionRequest(Tombstone.TRUNCATED, before)


def erase_request(versions: object) -> DeletionRequest:
    """Return the request to erase the content of events."""
    if versions is ALL:
        return DeletionRequest(Tombstone.ERASED)
    if isinstance(versions, Iterable) and not isinstance(versions, str | bytes):
        given = arguments.bounded("versions", versions)
        if all(type(version) is int for version in given):
            return DeletionRequest(Tombstone.ERASED, versions=sorted(set(given)))
    raise InvalidArgument(f"versions {shown(versions)} is not a list of versions: give numbers, or rewind.ALL")


class StreamDeletion:
    """One call that deletes or erases events of a stream. Its deadline starts when it is created."""

    def __init__(
        self, calls: Calls, stream: str, request: DeletionRequest, expected: int, force: bool, timeout: float | None
    ) -> None:
        _check_request(request)
        self._origin = calls.origin
        self._stream = arguments.check_stream(stream)
        self._partition = calls.partition_of(self._stream)
        self._request = request
        self._expected = arguments.check_expected(expected)
        self._force = arguments.check_flag("force", force)
        self._deadline_us = now_us() + calls.timeout(timeout)
        self._description = f"deletion in stream {self._stream!r}"

    @property
    def _left_us(self) -> int:
        return max(1, self._deadline_us - now_us())

    def steps(self) -> Steps[AppendResult | None]:
        """Append the tombstone and return its result, or None if the stream does not exist.

        A node also answers `WrongExpectedVersion` if the expected version was right, but the stream does not exist or
        lacks a version that the request names.
        """
        while True:
            try:
                expected = self._expected if self._force else (yield from self._prepare())
            except DeadlineExceeded as error:
                raise Unavailable(f"{self._description}: nothing was written; {error}") from None
            try:
                result: AppendResult = yield self._tombstone(expected)
            except (WrongExpectedVersion, EventsDeleted) as error:
                if isinstance(error, WrongExpectedVersion) and error.expected in (ANY, error.actual):
                    self._check_reached(error.actual)  # The version was as expected, but too low for the request.
                    return None
                # If the version was chosen by `_prepare` and not by the caller, the loop tries again.
                if expected == self._expected:
                    raise
            else:
                return result

    def _check_reached(self, version: int) -> None:
        """Raise `InvalidArgument` if the stream exists, but has not reached a version that the request names."""
        if NO_STREAM < version < self._request.version_needed:
            raise InvalidArgument(
                f"{self._description}: the stream is at version {version}, and has no version "
                f"{self._request.version_needed}; nothing was written"
            )

    def _prepare(self) -> Steps[int]:
        """Wait until the groups have settled the events to be deleted, and return the version to expect."""
        is_whole = self._request.tombstone is Tombstone.DELETED
        last_version = None if is_whole else self._request.before - 1
        consistency = ReadConsistency(fresh=True, at_least=0)
        where = self._origin, self._partition, self._stream
        # Reading one event backwards gives the stream's version, and the position of the last event to be deleted.
        chunk: StreamChunk = yield read_chunk(
            *where, consistency, self._left_us, after=last_version, count_max=1, bytes_max=1, reverse=True
        )
        if self._expected not in (ANY, chunk.version):
            raise WrongExpectedVersion(self._stream, self._expected, chunk.version)
        if chunk.version == NO_STREAM:
            return NO_STREAM
        self._check_reached(chunk.version)
        positions = [event.position for event in chunk.events if last_version is None or event.version <= last_version]
        has_groups = bool(positions) and (yield from self._wait_for_groups(max(positions)))
        # Events that were appended during the wait must not be deleted before the groups have seen them.
        return chunk.version if is_whole and has_groups else self._expected

    def _wait_for_groups(self, position: int) -> Steps[bool]:
        """Wait until every group's checkpoint has reached a position, and return whether there is any group."""
        behind: list[str] = []
        while not behind or self._left_us > POLL_US:
            request = list_groups(self._origin, self._partition, None, self._left_us)
            request.not_before_us = now_us() + POLL_US if behind else 0
            try:
                listing: Listing = yield request
            except DeadlineExceeded:
                if behind:
                    break
                raise
            behind = sorted(row.group for row in listing.groups if row.checkpoint < position)
            if not behind:
                return bool(listing.groups)
        raise GroupBehind(self._stream, behind)

    def _tombstone(self, expected: int) -> Append:
        data = self._request.tombstone_data
        events = Events(urandom(ID_BYTES), (self._request.tombstone.value,), (data,), None)
        size = len(self._stream) + 2 * len(data)  # The request is about as large as the tombstone's data.
        append = Append(((self._stream, expected, events),), size, self._partition, self._origin, self._left_us)
        append.deletion = self._request
        return append


def run_steps(steps: Steps[T], execute: Callable[[Call], Any]) -> T:
    """Run steps to their end on a blocking engine."""
    try:
        call = next(steps)
        while True:
            try:
                result = execute(call)
            except RewindError as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)
    except StopIteration as end:
        value: T = end.value
        return value


async def run_steps_async(steps: Steps[T], execute: Callable[[Call], Awaitable[Any]]) -> T:
    """Run steps to their end on an asyncio engine."""
    try:
        call = next(steps)
        while True:
            try:
                result = await execute(call)
            except RewindError as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)
    except StopIteration as end:
        value: T = end.value
        return value
