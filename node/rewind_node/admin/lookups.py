"""Lookups: what the HTTP process asks its node for the dashboard, and what comes back.

The HTTP process is no client: it has no key, and nothing that it can say changes anything. A lookup is one small piece
of work in one partition. It travels as it is to another node where that has the better replica, in `PeerLookup`.
"""

from typing import Any, NamedTuple

from rewind_cluster.wire import Codec, message

LOOKUP_CODEC = Codec()
ROWS_MAX = 200  # streams or events of one lookup: more than a page of the dashboard


@message(LOOKUP_CODEC, 1)
class FindContexts:
    """Asks for `[name, first partition, last partition]` of the context with this name, or of all."""

    request: int
    name: str | None


@message(LOOKUP_CODEC, 2)
class FindStreams:
    """Asks for the names of a partition's streams that begin with `prefix`, in order, those after `after`."""

    request: int
    context: str
    partition: int
    prefix: str
    after: str | None
    count_max: int


@message(LOOKUP_CODEC, 3)
class FindVersions:
    """Asks for the version of each of these streams of a partition."""

    request: int
    context: str
    partition: int
    streams: list[Any]


@message(LOOKUP_CODEC, 4)
class FindEvents:
    """Asks for `[partition, version of the stream, [EventRow, …]]`, from `version` (None: the newest) down.

    There may be fewer than asked for, but one at least where there is one. `whole`: one event with its metadata and all
    its data, else the first bytes of the data alone.
    """

    request: int
    context: str
    stream: str
    version: int | None
    count_max: int
    whole: bool


@message(LOOKUP_CODEC, 10)
class Found:
    """What a lookup has asked for."""

    request: int
    rows: list[Any]


@message(LOOKUP_CODEC, 11)
class NotFound:
    """Why a lookup has no answer. `status` is HTTP's."""

    request: int
    status: int
    text: str


@message(LOOKUP_CODEC, 20)
class LogLine:
    """A line for the node's log: the HTTP process has none of its own. It is not answered."""

    is_warning: bool
    text: str
    details: dict[str, Any]


@message(LOOKUP_CODEC, 21)
class StatusWanted:
    """Asks for a snapshot with the status document, at once."""


class EventRow(NamedTuple):
    """An event in `Found`. `size` is that of all its data."""

    version: int
    position: int
    timestamp: int
    id: bytes
    type: str
    size: int
    data: bytes
    metadata: bytes | None


PartitionLookup = FindStreams | FindVersions | FindEvents
