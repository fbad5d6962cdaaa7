"""The codec's errors. They name streams, types and fields, and never quote a value."""

import re
from collections.abc import Iterable

from rewind.app.codec.converting import Parts
from rewind.app.codec.fields import field_names
from rewind.errors import InvalidArgument, RewindError
from rewind.events import Event

LEFT_OUT = "has a class that `only` has left out, and a command must not decide without it: add that class to `only`"


class UndecodableEvent(RewindError):  # noqa: N818 - public names have no "Error" suffix
    """The event at `version` of `stream` has a `type` that the codec does not know, or data that does not fit."""

    def __init__(self, stream: str, version: int, event_type: str, reason: str) -> None:
        super().__init__(stream, version, event_type, reason)
        self.stream = stream
        self.version = version
        self.type = event_type

    def __str__(self) -> str:
        event = f"event {self.version}" if self.version else "a new event"
        stream = f" of stream {self.stream!r}" if self.stream else ""
        return f"{event}{stream}, of type {self.type!r}, {self.args[3]}"


class UnreadableEvent(UndecodableEvent, InvalidArgument):
    """A new event that could not be read back. Nothing was written."""


class SplitEvent(UndecodableEvent):
    """An event that gives several objects. Readers catch this and take its `parts`, so other events pay nothing."""

    parts: Parts

    @classmethod
    def of(cls, event: Event, parts: Parts) -> SplitEvent:
        """Return the error for an event. The parts are not among its arguments, which would be logged."""
        error = cls(event.stream, event.version, event.type, "is split into several objects: use `decode_all`")
        error.parts = parts
        return error


def foreign_class(cls: type) -> InvalidArgument:
    """Return the error for a class that a codec does not have."""
    return InvalidArgument(f"{cls!r} is not one of the event classes in the codec's union")


def summary_of(error: Exception, classes: Iterable[type]) -> str:
    """Return an error's class, and those fields of `classes` that a message of msgspec or pydantic names."""
    named = set(re.findall(r"(?:`\$\.|field `|\n)(\w+)", str(error)))
    found = {name for cls in classes for name in field_names(cls) or () if name in named}
    return ", field ".join([type(error).__name__, *sorted(found)])
