"""Searches: one page of matching events from several partitions and contexts, merged by time.

Events are ordered by timestamp and partition, which no two of them share. A search is bounded in time and lookups, so a
page may be short or empty, but it is complete as far as it says that it has searched. It takes no cut, so that it works
without a quorum.
"""

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from starlette.exceptions import HTTPException

from rewind_cluster.clock import TIMESTAMP_MAX
from rewind_node.admin.event_json import time_text
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.lookups import FindContexts, FindCorrelated, RangePage, StreamEvent

# A page of the largest events takes a lookup for each. A rare match, or a long run of deleted events, takes more.
ROUNDS_MAX = 200
LAST_PARTITION = 99_999  # In a cursor, this is beyond all partitions.

Cursor = tuple[int, int]  # a timestamp and a partition
Source = tuple[str, int]  # a context and a partition


class Match(NamedTuple):
    """An event that a search has found."""

    context: str
    partition: int
    event: StreamEvent


class Search:
    """A search for the events beyond the cursor `start`, by lookups of one `kind` whose last fields are `fields`."""

    def __init__(
        self, node: LookupClient, kind: type[Any], fields: tuple[Any, ...], start: Cursor, *, reverse: bool
    ) -> None:
        self._node, self._kind, self._fields, self._start = node, kind, fields, start
        self._sign = -1 if reverse else 1  # Times this, timestamps rise in the order of the search.
        self._missing: set[int] = set()

    async def page(self, contexts: Iterable[str], size: int, limit_s: float) -> tuple[list[Match], dict[str, Any]]:
        """Return up to `size` events, and the JSON fields that say how far the search has got.

        No further round of lookups begins after `limit_s`.
        """
        deadline_s, sign = time.monotonic() + limit_s, self._sign
        starts: dict[Source, int | None] = dict.fromkeys(await self._sources(contexts))
        # A source is asked for twice its share, and again while its next event could belong to the page. A request's
        # events are few, and not spread evenly.
        count = size if self._kind is FindCorrelated else min(size, 2 * size // len(starts) + 1)
        found: list[Match] = []
        unfinished: dict[Source, RangePage] = {}
        for _ in range(ROUNDS_MAX + len(starts)):
            pages = await self._ask(starts, count)
            found += (Match(*source, each) for source, page in pages.items() for each in page.events)
            found = sorted(found, key=lambda each: (sign * each.event.row.timestamp, sign * each.partition))[: size + 1]
            unfinished |= {source: page for source, page in pages.items() if page.next_position}
            if not unfinished:
                return found[:size], self._progress(found[:size], has_more=len(found) > size)
            # Beyond this timestamp, a source may have events that come before those found in the others.
            slowest = min(unfinished, key=lambda source: sign * unfinished[source].timestamp)
            reached = unfinished[slowest].timestamp
            certain = [each for each in found[:size] if sign * each.event.row.timestamp <= sign * reached]
            if len(certain) == size:
                return certain, self._progress(certain, has_more=True)
            if time.monotonic() >= deadline_s:
                break
            # Only the slowest source is asked, because after a large append it fills the page alone.
            starts, count = {slowest: unfinished.pop(slowest).next_position}, size
        stop = {"next": f"{reached}-{0 if sign < 0 else LAST_PARTITION}", "searched_to": time_text(reached)}
        return certain, self._progress([], has_more=True) | {"stopped_early": True} | stop

    def _progress(self, page: list[Match], *, has_more: bool) -> dict[str, Any]:
        cursor = {"next": f"{page[-1].event.row.timestamp}-{page[-1].partition}"} if page and has_more else {}
        return {"more": has_more, "stopped_early": False, "missing_partitions": sorted(self._missing), **cursor}

    async def _sources(self, contexts: Iterable[str]) -> list[Source]:
        answers = await asyncio.gather(*(self._node.ask(FindContexts, name) for name in contexts))
        return [(name, number) for ((name, first, last, *_),) in answers for number in range(first, last + 1)]

    async def _ask(self, starts: Mapping[Source, int | None], count: int) -> dict[Source, RangePage]:
        """Return a page from each of some sources, from a position on, or with None from the search's start."""
        pages = {}

        async def ask(context: str, number: int) -> None:
            timestamp, partition = self._start
            is_later = number >= partition if self._sign < 0 else number > partition
            boundary = max(0, min(timestamp - is_later, TIMESTAMP_MAX))
            try:
                fields = starts[context, number], count, boundary, *self._fields
                pages[context, number] = await self._node.ask(self._kind, context, number, *fields)
            except HTTPException:
                self._missing.add(number)

        await asyncio.gather(*(ask(*source) for source in starts))
        return pages
