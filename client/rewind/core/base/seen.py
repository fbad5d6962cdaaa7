"""The last event that a reader has *seen*, by which it notices that the cluster has lost events.

After a revert to disk snapshots, new events get the positions of lost ones, but other timestamps. Only proof counts as
a loss: a leader that has confirmed its leadership lacks the position, or a replica has another timestamp there. So a
position whose event is deleted or has expired proves nothing.
"""

from typing import NamedTuple

from rewind.core.base.request_types import FRESH, read_range
from rewind.core.base.requests import Request
from rewind.core.base.rows import Filter
from rewind.errors import EventsLost
from rewind.tokens import Origin
from rewind_cluster.protocol.client_messages import Code


class Seen(NamedTuple):
    """A position that a replica has had, and the timestamp of its event, or 0 if that is not known."""

    position: int = 0
    timestamp: int = 0


NOTHING_SEEN = Seen()


def events_lost(reader: str, partition: int, position: int) -> EventsLost:
    """Return the error for a reader whose last event is no longer at its position."""
    return EventsLost(
        f"{reader} has seen events that the cluster has lost, up to position {position} of partition {partition}: do "
        'not resume it, which could skip new events, and see "A machine was put back to a snapshot" in the runbook'
    )


def get_timestamp(origin: Origin, partition: int, position: int, timeout_us: int) -> Request:
    """Return a request to the leader for the timestamp at a position, which is 0 if that event is gone."""
    # With so low a limit on a row, the leader sends the event's timestamp in place of the event.
    request = read_range(
        origin, partition, FRESH, timeout_us, Filter(),
        after=position, count_max=1, bytes_max=1, reverse=True, row_bytes_max=1,
    )  # fmt: skip
    request.accept = lambda message, _: message.withheld
    return request


def check_seen(origin: Origin, partition: int, seen: Seen, timeout_us: int) -> Request:
    """Return a request to the leader that checks an event. `shows_loss` interprets its outcome."""
    request = get_timestamp(origin, partition, seen.position, timeout_us)
    request.accept = lambda message, _: bool(seen.timestamp) and message.withheld not in (0, seen.timestamp)
    return request


def shows_loss(request: Request) -> bool:
    """Return whether a request of `check_seen` has found another event at the position, or none."""
    if request.error is None:
        return bool(request.result)
    return request.last_refusal is not None and request.last_refusal.code == Code.BEYOND_HEAD
