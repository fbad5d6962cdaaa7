"""Every error this package raises on purpose.

    RewindError
    ├── InvalidArgument        outside the rules: nothing was sent, or a node refused it for good
    │   └── DuplicateEventId   an idempotent append has an ID that the stream holds with other content
    ├── TooLarge               over a named limit
    ├── CrossPartition         the streams of one append live in several partitions; nothing was written
    ├── WrongExpectedVersion   the stream has another version; nothing was written, nor ever will be
    ├── StaleMark              a mark is as far already; nothing was written, nor ever will be
    ├── ContextNotFound        the cluster has no context of this name
    ├── AccessDenied           the credentials do not allow it
    ├── Unavailable            not done in time, surely not written: try again     ┐
    ├── Overloaded             refused for load to the last, surely not written    ├ retriable
    ├── StorageFull            refused for want of disk space, surely not written  ┘
    ├── OutcomeUnknown         an append that may or may not have been written
    ├── DeadlineExceeded       a read that got no answer in time: try again        (retriable)
    ├── ProtocolError          a node said something outside the protocol
    └── Closed                 the store has been closed, or belongs to another process

`retriable` says whether the very same call may be made again without a second thought. `OutcomeUnknown` says itself who
may make the same append again, and until when.
"""

from collections.abc import Sequence
from typing import ClassVar
from uuid import UUID

from rewind.new_events import NewEvent, named_events
from rewind_cluster.columns import Events


class RewindError(Exception):
    """Base of all errors of this package."""

    retriable: ClassVar[bool] = False


class InvalidArgument(RewindError):  # noqa: N818 - the contract's names, here and below
    """An argument is outside its rules. Nothing was written."""


class DuplicateEventId(InvalidArgument):
    """An idempotent append is no repetition, but `stream` holds its event ID `id` at `version`. Nothing was written.

    The stored event has another type or other data, or the append's other events do not stand beside it.
    """

    def __init__(self, stream: str, event_id: UUID, version: int, difference: str) -> None:
        super().__init__(stream, event_id, version, difference)
        self.stream = stream
        self.id = event_id
        self.version = version

    def __str__(self) -> str:
        return (
            f"append to stream {self.stream!r}: event ID {self.id} exists at version {self.version} {self.args[3]}; "
            "nothing was written: repeat an append unchanged, and give a new event a new ID"
        )


class TooLarge(RewindError):  # noqa: N818
    """Something is over a named limit. Nothing was written."""


class CrossPartition(RewindError):  # noqa: N818
    """The streams of one append live in several partitions. Nothing was written."""


class WrongExpectedVersion(RewindError):  # noqa: N818
    """The stream has version `actual`, not `expected`. Nothing was written, and it never will be.

    `duplicate_id`: the ID of an event that stands where the append expects it, with another type or other data; else
    None.
    """

    def __init__(self, stream: str, expected: int, actual: int, duplicate_id: UUID | None = None) -> None:
        super().__init__(stream, expected, actual)
        self.stream = stream
        self.expected = expected
        self.actual = actual
        self.duplicate_id = duplicate_id

    def __str__(self) -> str:
        found = f"append to stream {self.stream!r} expected version {self.expected} but it is at {self.actual}"
        if self.duplicate_id is not None:
            found += f", and event ID {self.duplicate_id} exists with other content"
        return f"{found}: nothing was written; read what was added since and decide again"


class StaleMark(RewindError):  # noqa: N818
    """The mark `name` stands at `actual`, so `value` would not raise it. Nothing was written, and it never will be."""

    def __init__(self, name: str, value: int, actual: int) -> None:
        super().__init__(name, value, actual)
        self.name = name
        self.value = value
        self.actual = actual

    def __str__(self) -> str:
        return (
            f"mark {self.name!r} cannot rise to {self.value}, for it is at {self.actual}: "
            f"nothing was written; go on after {self.actual}"
        )


class ContextNotFound(RewindError):  # noqa: N818
    """The cluster has no context of this name."""


class AccessDenied(RewindError):  # noqa: N818
    """The credentials do not allow it."""


class Unavailable(RewindError):  # noqa: N818
    """Not done before the deadline, and surely not written. It is *not* `OutcomeUnknown`: try again."""

    retriable = True


class Overloaded(RewindError):  # noqa: N818
    """Refused for load until the deadline, and surely not written. Try again, more slowly."""

    retriable = True


class StorageFull(RewindError):  # noqa: N818
    """Refused until the deadline because a node's disk is nearly full, and surely not written."""

    retriable = True


class OutcomeUnknown(RewindError):  # noqa: N818
    """The append was sent and no answer came in time: it may have been written, or may yet be.

    The same event objects, appended again within a minute by the thread or task that appended them, to the same streams
    with the same `expected`, are the same append: it takes effect once and gives its first answer. Whoever means
    another event makes another `NewEvent`.

    From anywhere else, and later, `store.append_many(error.parts)` makes the same append again. Give it the same
    `marks`, if it had any.
    """

    def __init__(self, text: str, parts: Sequence[tuple[str, int, Events]] = ()) -> None:
        super().__init__(text)
        self._parts = parts

    @property
    def parts(self) -> list[tuple[str, list[NewEvent], int]]:
        """What was appended, as `append_many` takes it, with the IDs under which the events were sent.

        Where a version was expected of each stream, this is the same append for ever, in any process. With `ANY` it is
        so for a minute, in the same store. Empty where the error is not about an append.
        """
        return [(stream, named_events(events), expected) for stream, expected, events in self._parts]


class DeadlineExceeded(RewindError):  # noqa: N818
    """A read got no answer before its deadline."""

    retriable = True


class ProtocolError(RewindError):
    """A node said something outside the protocol, or speaks no version of it known here."""


class Closed(RewindError):  # noqa: N818
    """The store has been closed, or was opened by another process."""
