"""The errors with which a batch ends. Only `ProjectionFailed` reaches the application."""

from rewind.errors import RewindError
from rewind.events import Event


class ProjectionFailed(RewindError):  # noqa: N818 - public names have no "Error" suffix
    """A projection could not decode or apply `event`, or commit its changes. The original error is its `__cause__`.

    The earlier events are committed, and a running projection retries this one with pauses of up to 30 s. The logger
    `rewind.app` gets your code's frames, but not the message, which may quote personal data.

    If the database refuses a commit, as for a deferred foreign key, the batch is repeated in halves to find the event.
    A deadlock or an outage is blamed on no event, and the projection's `error` is then the driver's.
    """

    def __init__(self, name: str, event: Event, reason: str = "") -> None:
        super().__init__(f"projection {name!r} failed at event {event.version} of stream {event.stream!r}{reason}")
        self._name = name
        self._reason = reason
        self.event = event

    def __reduce__(self) -> tuple[type, tuple[str, Event, str]]:
        # The event is not in `args`, because `repr` would show its data.
        return type(self), (self._name, self.event, self._reason)


class WentBackError(Exception):
    """The stored checkpoint has gone back, as in a rebuild. The runner must start over from there."""


class BulkFailedError(Exception):
    """A handler has failed for several events at once. Its error is the `__cause__`."""
