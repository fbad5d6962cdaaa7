"""Readers that retention has overtaken: the error that they get, or the warning if they skip expired events.

A reader is overtaken in a partition if its position is below the partition's low watermark, which is the position of
the last expired event. Nodes send the watermark along with events, and leave it to the client to raise the error.
"""

import logging
from collections.abc import Mapping

from rewind.advice import RUN_AGAIN, Advice, advised, problem_in
from rewind.errors import EventsDeleted, RewindError
from rewind.tokens import Origin, make_token, parse_token

CONTINUE = Advice(
    "continue after this error's checkpoint, or give skip_expired=True",
    cli=RUN_AGAIN,
    http="continue after this error's checkpoint, or give skip_expired=true",
)

logger = logging.getLogger("rewind.client")


def check_overtaken(
    origin: Origin, positions: Mapping[int, int], low_watermarks: Mapping[int, int], *, skip_expired: bool
) -> None:
    """Raise `EventsDeleted` if a reader at `positions` is below a watermark. With `skip_expired`, only warn."""
    passed = {number: expired for number, expired in low_watermarks.items() if positions[number] < expired}
    if not passed:
        return
    number = min(passed)
    others = f", and events of {len(passed) - 1} more partitions," if len(passed) > 1 else ""
    text = (
        f"positions {positions[number] + 1} to {passed[number]} of partition {number}{others} expired before they "
        "were read"
    )
    if skip_expired:
        logger.warning("%s; skipping them", text)
        return
    raise advised(EventsDeleted(f"{text}:", checkpoint=make_token(origin, {**positions, **passed})), CONTINUE)


def stream_forgotten(stream: str, after: int, version: int, first_version: int) -> EventsDeleted:
    """Return the error of a reader that is beyond the end of a stream, in a partition where events have expired."""
    return EventsDeleted(
        f"stream {stream!r} is at version {version}, below {after}: it may have expired, and its versions then start "
        f"again at 1; give after={first_version - 1} to get the events that it has now",
        first_version,
    )


def with_consumer_checkpoint(error: RewindError, checkpoint: str) -> RewindError:
    """Return the error that ends a subscription whose consumer is at `checkpoint`.

    An `EventsDeleted` comes from one partition's cursor, so its checkpoint is completed here with the other partitions.
    """
    if not isinstance(error, EventsDeleted) or error.checkpoint is None:
        return error
    origin, consumed = parse_token("checkpoint", checkpoint)
    _, low_watermarks = parse_token("checkpoint", error.checkpoint)
    positions = {number: max(position, low_watermarks.get(number, 0)) for number, position in consumed.items()}
    return advised(EventsDeleted(str(problem_in(error)), error.first_version, make_token(origin, positions)), CONTINUE)
