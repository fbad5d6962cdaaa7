"""The routes that answer with one JSON document. Each is one call of the client, with its meaning and its errors."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import cast

from rewind.aio.readers import AsyncContextReader
from rewind.aio.store import AsyncStore
from rewind.arguments import Consistency
from rewind.core.feed import Now
from rewind.errors import InvalidArgument
from rewind.events import ALL, Event
from rewind.gateway.bodies import AppendBody, AppendManyBody, DeleteBody, EraseBody, TruncateBody, parse_body
from rewind.gateway.event_json import encode, event_json, page_json, result_fields
from rewind.gateway.limits import Limits, Slots
from rewind.gateway.queries import Query

PAGE_EVENTS_DEFAULT = 1000
PAGE_EVENTS_MAX = 4096


@dataclass(frozen=True, slots=True)
class Route:
    """A route under `/v1/`. `answer` takes the store, the query and the body, and returns the response's JSON."""

    method: str
    answer: Callable[[AsyncStore, Query, bytearray], Awaitable[bytes]]
    parameters: tuple[str, ...] = ()


def json_routes(limits: Limits, timeout_s: float) -> dict[str, Route]:
    """Return the routes by their paths."""
    reads = _Reads(limits, timeout_s)
    of_pages = ("after", "limit", "reverse", "consistency", "at_least", "base64")
    return {
        "/v1/append": Route("POST", _append),
        "/v1/append-many": Route("POST", _append_many),
        "/v1/read": Route("GET", reads.read, ("stream", *of_pages)),
        "/v1/read-all": Route("GET", reads.read_all, (*of_pages, "until", "type", "prefix", "ordered", "skip_expired")),
        "/v1/version": Route("GET", _version, ("stream",)),
        "/v1/marks": Route("GET", _marks),
        "/v1/delete-stream": Route("POST", _delete_stream),
        "/v1/truncate-stream": Route("POST", _truncate_stream),
        "/v1/erase": Route("POST", _erase),
    }


async def _append(store: AsyncStore, _: Query, body: bytearray) -> bytes:
    given = parse_body(body, AppendBody)
    return encode(result_fields(await store.append(*given.arguments(), idempotent=given.idempotent)))


async def _append_many(store: AsyncStore, _: Query, body: bytearray) -> bytes:
    appends, marks = parse_body(body, AppendManyBody).arguments()
    return encode({"results": [result_fields(each) for each in await store.append_many(appends, marks=marks)]})


async def _delete_stream(store: AsyncStore, _: Query, body: bytearray) -> bytes:
    given = parse_body(body, DeleteBody)
    return encode(result_fields(await store.delete_stream(given.stream, given.expected_version, force=given.force)))


async def _truncate_stream(store: AsyncStore, _: Query, body: bytearray) -> bytes:
    given = parse_body(body, TruncateBody)
    result = await store.truncate_stream(given.stream, given.before, given.expected_version, force=given.force)
    return encode(result_fields(result))


async def _erase(store: AsyncStore, _: Query, body: bytearray) -> bytes:
    given = parse_body(body, EraseBody)
    versions = given.versions if isinstance(given.versions, list) else ALL
    return encode(result_fields(await store.erase(given.stream, versions, given.expected_version)))


async def _version(store: AsyncStore, query: Query, _: bytearray) -> bytes:
    return encode({"version": await store.version(query.text("stream"))})


async def _marks(store: AsyncStore, _: Query, __: bytearray) -> bytes:
    return encode({"marks": await store.marks()})


class _Page:
    """A page that is being filled. It is full at `limit` events, or with the event that passes its size."""

    def __init__(self, query: Query, limits: Limits) -> None:
        self.limit = query.number("limit", PAGE_EVENTS_DEFAULT, 1, PAGE_EVENTS_MAX)
        self.reverse = query.flag("reverse")
        self.events: list[bytes] = []
        self._base64 = query.flag("base64")
        self._free_bytes = limits.page_bytes
        self._seconds = limits.page_s

    async def fill(self, reader: AsyncIterator[Event], has_advanced: Callable[[], bool] = bool) -> bool:
        """Take events from a reader, and return whether there may be a next page.

        The page also ends when its time is up, but only if it has events or `has_advanced` says that the reader has
        passed filtered ones (the default says no). Otherwise an outage would look like an endless series of empty
        pages, instead of an error. A reverse read has no next page, and so no time limit.
        """
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if self.reverse else self._seconds):
                    return await self._take(reader) and not self.reverse
            if self.events or has_advanced():
                return True

    async def _take(self, reader: AsyncIterator[Event]) -> bool:
        async for event in reader:
            text = event_json(event, base64=self._base64)
            self.events.append(text)
            self._free_bytes -= len(text)
            if self._free_bytes <= 0 or len(self.events) == self.limit:
                return True
        return False


class _Reads:
    """The two routes that read pages. Few reads run at once, because each buffers chunks from the nodes."""

    def __init__(self, limits: Limits, timeout_s: float) -> None:
        self._limits = limits
        self._stream_slots = Slots(limits.stream_reads, timeout_s, "reads of streams")
        self._context_slots = Slots(limits.context_reads, timeout_s, "reads of contexts")

    async def read(self, store: AsyncStore, query: Query, _: bytearray) -> bytes:
        page = _Page(query, self._limits)
        async with self._stream_slots.slot():
            reader = store.read(
                query.text("stream"),
                after=query.number("after", 0),
                limit=page.limit,
                reverse=page.reverse,
                consistency=_consistency(query),
                at_least=query.optional("at_least"),
            )
            more = await page.fill(reader)
        return page_json(page.events, more=more, token=reader.token)

    async def read_all(self, store: AsyncStore, query: Query, _: bytearray) -> bytes:
        page, after = _Page(query, self._limits), query.after()
        if isinstance(after, Now):
            raise InvalidArgument("after=now is for /v1/subscribe; a read from now on would be empty")
        async with self._context_slots.slot():
            reader = store.read_all(
                after=after,
                until=query.until(),
                limit=page.limit,
                types=query.types(),
                prefix=query.text("prefix", ""),
                reverse=page.reverse,
                ordered=query.flag("ordered", default=True),
                skip_expired=query.flag("skip_expired"),
                consistency=_consistency(query),
                at_least=query.optional("at_least"),
            )
            start = _checkpoint(reader)
            more = await page.fill(reader, lambda: _checkpoint(reader) != start)
        return page_json(page.events, more=more, checkpoint=reader.checkpoint)


def _consistency(query: Query) -> Consistency:
    return cast("Consistency", query.text("consistency", "linearizable"))  # The client checks it.


def _checkpoint(reader: AsyncContextReader) -> str | None:
    """Return a reader's checkpoint, or None while it does not know where it starts."""
    try:
        return reader.checkpoint
    except InvalidArgument:
        return None
