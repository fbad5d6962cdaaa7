"""Pages: events as JSON, in the response to a read or in a message of a subscription, and their way to the caller.

A page is written in pieces, each when the connection has taken the one before. An event may be erased while its page
waits for a slow caller. So once a page is older than `Limits.copy_age_s`, the events of each piece are first read
again. If one is gone, the connection is reset, because half a page cannot be taken back.
"""

import asyncio
import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter

from starlette.requests import ClientDisconnect
from starlette.types import Send

from rewind.aio.store import AsyncStore
from rewind.errors import RewindError
from rewind.events import Event
from rewind.gateway.connections import Connection
from rewind.gateway.event_json import encode, event_json, on_one_line
from rewind.gateway.limits import KIB, Limits

PIECE_BYTES = 64 * KIB  # A subscription's message of small events is one piece.
REREADS_MAX = 2  # Each holds up to two whole appends.
OPENING = b'{"events":['

Fingerprint = tuple[str, int, bytes, int]  # It has an event's stream, version, ID and size. Erasure changes it.


def _fingerprint(event: Event) -> Fingerprint:
    return event.stream, event.version, event.packed_id, len(event.data) + len(event.packed_metadata or b"")


class Page:
    """A page of a store's events. It is filled with `add`, and has its `body` after `finish`.

    `is_line`: it is sent as a line of an event stream.
    """

    def __init__(self, store: AsyncStore, *, base64: bool, is_line: bool = False) -> None:
        self.body = b""
        self.size = 0  # the bytes of its events
        self.fingerprints: list[Fingerprint] = []
        self._store = store
        self._base64 = base64
        self._is_line = is_line
        self._texts: list[bytes] = []
        self._ends: list[int] = []  # Each event ends so many bytes after `_first_offset`.
        self._first_offset = 0
        self._fresh: tuple[int, float] = (0, time.monotonic())  # The first so many events were read at this time.

    @property
    def last_version(self) -> int:
        """The version of the last event. There must be one."""
        return self.fingerprints[-1][1]

    def add(self, event: Event, fields: bytes = b"") -> None:
        """Add an event. `fields`: further members of its JSON object."""
        text = event_json(event, self._base64)
        if fields:
            text = b"%b,%b}" % (text[:-1], fields)
        if self._is_line and not text.isascii():
            text = on_one_line(text)
        self._texts.append(text)
        self.size += len(text) + 1
        self._ends.append(self.size)
        self.fingerprints.append(_fingerprint(event))

    def finish(self, prefix: bytes = b"", suffix: bytes = b"", /, **fields: object) -> "Page":
        """Make the body: a JSON object with the events and at least one further field, between two texts."""
        fields_without_opening_brace = encode(fields)[1:]
        self.body = b"".join((prefix, OPENING, b",".join(self._texts), b"],", fields_without_opening_brace, suffix))
        self._texts.clear()
        self._first_offset = len(prefix) + len(OPENING)
        self._fresh = len(self._ends), self._fresh[1]
        return self

    def stale_events(self, start: int, stop: int, age_s: float) -> slice | None:
        """Return the events that a part of the body touches, if they were not read within `age_s`."""
        first = bisect_right(self._ends, start - self._first_offset)
        end = min(bisect_left(self._ends, stop - self._first_offset) + 1, len(self._ends))
        count, read_s = self._fresh
        return None if first >= end or (end <= count and time.monotonic() - read_s < age_s) else slice(first, end)

    async def are_unchanged(self, events: slice) -> bool:
        """Read events again, each run of consecutive versions at once, and return whether they are as in the body."""
        self._fresh = events.stop, time.monotonic()
        numbered = enumerate(sorted(self.fingerprints[events]))
        for _, pairs in groupby(numbered, lambda pair: (pair[1][0], pair[1][1] - pair[0])):
            run = list(map(itemgetter(1), pairs))
            stream, version, *_ = run[0]
            try:
                stored = [
                    _fingerprint(each) async for each in self._store.read(stream, after=version - 1, limit=len(run))
                ]
            except RewindError:
                return False
            if stored != run:
                return False
        return True


class PageSender:
    """The sender of a gateway's pages."""

    def __init__(self, limits: Limits) -> None:
        self._age_s = limits.copy_age_s
        self._rereads = asyncio.Semaphore(REREADS_MAX)

    def is_one_write(self, page: Page) -> bool:
        """Return whether `send` would write a whole page at once."""
        return len(page.body) <= PIECE_BYTES and not page.stale_events(0, PIECE_BYTES, self._age_s)

    async def send(
        self, page: Page, connection: Connection, send: Send, on_piece: Callable[[], None] = lambda: None
    ) -> None:
        """Write a page, and wait until the connection has taken it. Raises `ClientDisconnect`."""
        for start in range(0, len(page.body), PIECE_BYTES):
            if stale := page.stale_events(start, start + PIECE_BYTES, self._age_s):
                async with self._rereads:
                    if not await page.are_unchanged(stale):
                        connection.reset()
            on_piece()
            await send(
                {"type": "http.response.body", "body": page.body[start : start + PIECE_BYTES], "more_body": True}
            )
            if not await connection.drain():
                raise ClientDisconnect
