"""Finding an event's cause for the JSON API. `rewind_cluster.causes` describes what events store about it.

A cause is `certain` only if its stamp proves it. The answer has the stored `id`, and one of these as its `state`:

| state         | the cause                                                                    | has a place |
|---------------|------------------------------------------------------------------------------|-------------|
| `certain`     | is the event that the stamp names                                            | yes         |
| `unsure`      | has no stamp that can be checked, but an event of the same context fits      | yes         |
| `unknown`     | has no such stamp, and no event fits                                         | no          |
| `gone`        | is deleted, has expired, or is in another cluster                            | no          |
| `elsewhere`   | is in a context that is deleted or may not be read, which are not told apart | no          |
| `unreachable` | could not be read, because a partition does not answer                       | no          |

A place is the fields `context`, `stream`, `version` and `time`.
"""

from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from starlette.exceptions import HTTPException

from rewind_cluster.causes import TIMER_STAMP, parse_place, parse_stamp, stored_cause
from rewind_cluster.errors import ClusterError
from rewind_cluster.names import check_stream_name
from rewind_node.admin.correlation import correlation_in, metadata_of
from rewind_node.admin.event_json import IMPORT_TIME_KEY, time_text
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.lookups import EventRow, FindContexts, FindEvents, StreamEvent

Place = tuple[str, str, int]  # a context, a stream and a version


class CauseFinder:
    """Finds causes for one request, whose caller `may_read` some contexts. It asks the node once for each."""

    def __init__(self, node: LookupClient, may_read: Callable[[str], bool]) -> None:
        self._node = node
        self._may_read = may_read
        self._names: dict[int, str] | None = None  # of the contexts that may be read, by number
        self._rows: dict[Place, EventRow | None] = {}
        self._has_failed = False  # Further lookups might time out too, and with them the whole request.

    def remember(self, context: str, event: StreamEvent) -> None:
        """Take an event that was read with its metadata, so that it needs no lookup as a cause."""
        self._rows[context, event.stream, event.row.version] = event.row

    async def fields(self, context: str, event: StreamEvent) -> dict[str, Any]:
        """Return the field `cause` of an event that was read with its metadata, if it names one."""
        metadata = metadata_of(event.row.metadata)
        if not isinstance(text := stored_cause(metadata)[0], str):
            return {}
        try:
            found = await self._find(context, event, metadata)
        except HTTPException:
            self._has_failed, found = True, {"state": "unreachable"}
        return {"cause": {"id": text, **found}}

    async def _find(self, context: str, event: StreamEvent, metadata: dict[Any, Any]) -> dict[str, Any]:
        place, stamp = stored_cause(metadata)
        if (named := parse_place(place)) is None or not _is_stream_name(named[0]):
            return {"state": "unknown"}
        if stamped := parse_stamp(stamp):
            found = await self._find_stamped(*stamped, *named)
            if found["state"] == "certain" or IMPORT_TIME_KEY not in metadata:  # An import gives new timestamps.
                return found
        row = await self._row((context, *named))
        is_timers = stamp == TIMER_STAMP and named[0] == event.stream
        if row is None:
            return {"state": "gone" if is_timers else "unknown"}
        if row.timestamp >= event.row.timestamp or (is_timers and row.type != "$timers"):
            return {"state": "unknown"}
        other = metadata_of(row.metadata)
        if is_timers and IMPORT_TIME_KEY not in metadata and IMPORT_TIME_KEY not in other:
            return _placed("certain", context, named[0], row)
        fits = correlation_in(metadata) in (None, correlation_in(other))
        return _placed("unsure", context, named[0], row) if fits else {"state": "unknown"}

    async def _find_stamped(self, number: int, timestamp: int, stream: str, version: int) -> dict[str, Any]:
        if self._names is None:
            rows = await self._node.ask(FindContexts, None, True)
            self._names = {row.number: row.name for row in rows if self._may_read(row.name)}
        if (context := self._names.get(number)) is None:
            return {"state": "elsewhere"}
        row = await self._row((context, stream, version))
        return _placed("certain", context, stream, row) if row and row.timestamp == timestamp else {"state": "gone"}

    async def _row(self, place: Place) -> EventRow | None:
        if place not in self._rows:
            if self._has_failed:
                raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE)
            _, _, rows = await self._node.ask(FindEvents, *place, 1, True)
            self._rows[place] = next((row._replace(data=b"") for row in rows if row.version == place[2]), None)
        return self._rows[place]


def _placed(state: str, context: str, stream: str, row: EventRow) -> dict[str, Any]:
    return {
        "state": state,
        "context": context,
        "stream": stream,
        "version": row.version,
        "time": time_text(row.timestamp),
    }


def _is_stream_name(text: str) -> bool:
    try:
        check_stream_name(text)
    except ClusterError:
        return False
    return True
