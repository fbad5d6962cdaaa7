"""The JSON bodies of requests, and their conversion to the client's arguments.

Data, metadata and marks are first taken as raw JSON. Data is never parsed, so it keeps its spelling. The other two are
parsed once their size is checked, because Python objects can take twenty times the memory of their JSON.
"""

from typing import Annotated, Any, Literal, TypeVar, cast
from uuid import UUID

import msgspec
from msgspec import Meta, Raw, Struct

from rewind.errors import InvalidArgument, TooLarge
from rewind.events import ANY, NewEvent
from rewind.packing import PackedMetadata, pack_metadata
from rewind_cluster.names import APPEND_EVENTS_MAX

# Valid metadata or marks are smaller than this as compact JSON, even if each character is a six-byte escape.
OBJECT_BYTES_MAX = 512 * 1024
ABSENT = Raw()

T = TypeVar("T")


def parse_body(body: bytes | bytearray, kind: type[T]) -> T:
    """Return the struct in a body. Raises `InvalidArgument`."""
    try:
        if not body.isascii():
            body.decode()  # `Raw` does not check that it holds UTF-8.
    except UnicodeDecodeError as error:
        raise InvalidArgument(f"the body is not UTF-8 at byte {error.start}; send binary data as data_base64") from None
    return _decode("the body", body, kind)


def _decode(name: str, text: bytes | bytearray, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise InvalidArgument(f"{name} is invalid: {error}") from None
    except RecursionError:
        raise InvalidArgument(f"{name} is nested too deeply") from None


def _object(name: str, raw: Raw) -> dict[str, Any] | None:
    """Parse an optional field that holds a JSON object."""
    if not len(raw):
        return None
    compact = msgspec.json.format(raw, indent=-1)
    if len(compact) > OBJECT_BYTES_MAX:
        raise TooLarge(f"{name} of {len(compact)} bytes is far over its limit; nothing was sent")
    return None if compact == b"null" else _decode(name, compact, dict[str, Any])


class EventBody(Struct, forbid_unknown_fields=True, gc=False):
    """An event to append. Its ID is required, because HTTP libraries and proxies repeat requests unasked."""

    id: UUID
    type: str
    data: Raw = ABSENT
    data_base64: bytes | None = None
    metadata: Raw = ABSENT

    def new_event(self) -> NewEvent:
        """Return the event for the client."""
        if bool(len(self.data)) == (self.data_base64 is not None):
            raise InvalidArgument(f"event {self.id} needs either data or data_base64, and not both")
        data = msgspec.json.format(self.data, indent=-1) if self.data_base64 is None else self.data_base64
        metadata = _object("metadata", self.metadata)
        # Packing at once frees the parsed objects before the next event is parsed. The client sends these bytes as is.
        packed = PackedMetadata(pack_metadata(metadata)) if metadata else None
        return NewEvent(self.type, data, self.id, cast("dict[str, Any] | None", packed))


class WriteBody(Struct, forbid_unknown_fields=True, kw_only=True):
    """A write to one stream. It must say which version it expects, because a repetition is safe only with one."""

    stream: str
    expected: Annotated[int, Meta(ge=0)] | None = None
    any_version: bool = False

    @property
    def expected_version(self) -> int:
        """The `expected` argument of the client."""
        if self.any_version == (self.expected is not None):
            raise InvalidArgument(
                'give either "expected", which is the version of the stream or 0 for a new one, or "any_version": true'
            )
        return ANY if self.expected is None else self.expected


class AppendBody(WriteBody, kw_only=True):
    """An append to one stream."""

    events: list[EventBody]
    idempotent: bool = False

    def arguments(self) -> tuple[str, list[NewEvent], int]:
        """Return the stream, the events and the expected version."""
        _check_count(len(self.events))
        return self.stream, [each.new_event() for each in self.events], self.expected_version


class AppendManyBody(Struct, forbid_unknown_fields=True):
    """An atomic append to several streams."""

    appends: list[AppendBody]
    marks: Raw = ABSENT

    def arguments(self) -> tuple[list[tuple[str, list[NewEvent], int]], dict[str, int] | None]:
        """Return the appends and the marks."""
        _check_count(sum(len(each.events) or 1 for each in self.appends))
        if any(each.idempotent for each in self.appends):
            raise InvalidArgument("idempotent is for /v1/append only; here, give expected or a mark")
        return [each.arguments() for each in self.appends], _object("marks", self.marks)


class DeleteBody(WriteBody, kw_only=True):
    """The deletion of a stream."""

    force: bool = False


class TruncateBody(DeleteBody, kw_only=True):
    """The deletion of a stream's events below a version."""

    before: int


class EraseBody(WriteBody, kw_only=True):
    """The erasure of the content of events."""

    versions: list[int] | Literal["all"]


def _check_count(count: int) -> None:
    if count > APPEND_EVENTS_MAX:
        raise TooLarge(f"{count} events are over the limit of {APPEND_EVENTS_MAX}; nothing was sent")
