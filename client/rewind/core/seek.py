"""Seeking: asking each partition for the start position of a read or subscription that has no checkpoint."""

from collections.abc import Callable
from typing import NamedTuple

from rewind.core.request_types import ReadConsistency, get_position
from rewind.core.requests import Request
from rewind.tokens import Origin
from rewind_cluster import feature_levels
from rewind_cluster.ranges import FindTime, TimeIs


class SeekResult(NamedTuple):
    """The position after which to start in a partition, and its newest position, which may be lower."""

    after: int
    newest: int


# Builds a request from origin, partition, consistency and timeout. The request's result is a `SeekResult`.
Seek = Callable[[Origin, int, ReadConsistency, int], Request]


def seek_position(
    position: int, origin: Origin, partition: int, consistency: ReadConsistency, timeout_us: int
) -> Request:
    """Return a request for the start at a position, which the context need not have reached."""
    request = get_position(origin, partition, consistency, timeout_us)
    request.accept = lambda message, _: SeekResult(position, message.position)
    return request


def seek_time(timestamp: int, origin: Origin, partition: int, consistency: ReadConsistency, timeout_us: int) -> Request:
    """Return a request for the position after which events have timestamps later than `timestamp`."""
    return Request(
        f"finding the position of a time (partition {partition})",
        timeout_us,
        lambda number, deadline_us: FindTime(
            number, partition, origin.context, timestamp, consistency.confirmed, consistency.at_least, deadline_us
        ),
        TimeIs,
        lambda message, _: SeekResult(message.after, message.position),
        target=consistency.target,
        partition=partition,
        level=feature_levels.MARKS,
    )


def seek_checkpoint_limit(
    ancestor: str, origin: Origin, partition: int, consistency: ReadConsistency, timeout_us: int
) -> Request:
    """Return a request for the last position up to which the checkpoints of an ancestor cluster are valid."""
    request = seek_time(0, origin, partition, consistency, timeout_us)
    request.make = lambda number, deadline_us: FindTime(
        number, partition, origin.context, 0, consistency.confirmed, consistency.at_least, deadline_us, ancestor
    )
    return request
