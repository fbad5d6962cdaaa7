"""Timers as they are decided and stored. A `$timers` event lists all pending timers of its stream; the last counts.

A timer's source is the first event that lists it. An event that is written to outlast that one repeats the source in
its metadata: under `$sources` the identities, and under `$metadata` what the timers' events inherit.
`$once` lists the inherited keys that the timers do not pass on to further timers.

If the sources are too large for one event, an append has several lists. Each adds some timers, with their `$metadata`,
and repeats the identities of those before. So a list with fewer entries in `$metadata` needs its predecessor.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

from rewind.app.base.interrupts import succeeds
from rewind.app.base.logs import log
from rewind.errors import InvalidArgument, TooLarge
from rewind.events import IMPORT_TIME_KEY, TIMERS_TYPE, Event, NewEvent
from rewind_cluster.causes import CAUSE_STAMP_KEY
from rewind_cluster.names import is_printable, shown
from rewind_cluster.util.formatting import EPOCH, MICROSECOND

# Each change writes all timers of the stream again, so their number and their names are limited.
TIMERS_MAX = 64
NAME_LENGTH_MAX = 255
DELAY_MAX = timedelta(days=365_250)  # It keeps a timer within the years 1 to 9999.

SOURCES_KEY = "$sources"
METADATA_KEY = "$metadata"
ONCE_KEY = "$once"
_TRACE = {"": " " * 640}  # as large as the trace that a client may add to an event's metadata

_decode = msgspec.json.Decoder(dict[str, datetime]).decode


@dataclass(frozen=True)
class Timer:
    """A timer. Among a decision's events, it sets or replaces the stream's timer `name`. `at` needs a time zone.

    A stream has at most 64 timers. `at` is converted to UTC. If a daily timer's local hour may be skipped when the
    clocks change, such as 02:30, set the hour again each day with `replace(hour=2, minute=30)`.

    An append that changes timers begins with a `$timers` event, which readers without a type filter see. In a context
    with retention, the worker appends that event again before it expires.
    """

    name: str
    at: datetime

    def __post_init__(self) -> None:
        name: object = self.name
        if not isinstance(name, str) or not is_printable(name) or not 0 < len(name) <= NAME_LENGTH_MAX:
            text = f"timer name {shown(name)} is not a text of 1 to {NAME_LENGTH_MAX} printable characters"
            raise InvalidArgument(text)
        check_datetime(f"the time of timer {self.name!r}", self.at, ": for a duration, use Timer.after")

    @staticmethod
    def after(name: str, delay: timedelta) -> Timer:
        """Return what sets the timer `name` for `delay` after the decision. Its `at` has no meaning.

        A timer that repeats in this way drifts, and skips the periods in which no worker ran.
        """
        if not isinstance(delay, timedelta) or abs(delay) > DELAY_MAX:  # type: ignore[redundant-expr]
            raise InvalidArgument(f"the delay of timer {shown(name)} is not a timedelta of at most 1,000 years")
        return _After(name, EPOCH, delay)

    @staticmethod
    def cancel(name: str) -> Timer:
        """Return what cancels the timer `name` in a decision. It has no effect if the timer is not set."""
        return _Cancel(name, EPOCH)

    @staticmethod
    def keep() -> Timer:
        """Return what writes the pending timers again, so that a truncation before the decision keeps them.

        The timers keep their metadata. Do not set them again from `pending()`, which could fire one twice.
        """
        return _Keep("*", EPOCH)


@dataclass(frozen=True)
class _After(Timer):
    delay: timedelta

    def __repr__(self) -> str:
        return f"Timer.after({self.name!r}, {self.delay!r})"


class _Cancel(Timer):
    def __repr__(self) -> str:
        return f"Timer.cancel({self.name!r})"


class Fired(_Cancel):
    """The removal of a timer that fires. It begins a decision, whose events then get that timer's metadata."""


class _Keep(Timer):
    def __repr__(self) -> str:
        return "Timer.keep()"


class TimerSource(NamedTuple):
    """The identity of the event that has set a timer, and the metadata for the timer's events."""

    identity: str
    metadata: dict[str, Any]


def sources_in(
    timers: Mapping[str, datetime], identity: str | UUID, stored: Mapping[str, Any], inherited: dict[str, Any]
) -> dict[str, TimerSource]:
    """Return the source of each timer of an event: that event, unless its `stored` metadata names another.

    `identity` is the event's provenance, or else its ID. That is not enough, because a command's ID can be used again.
    """
    identities, metadata = (_dict_or(stored.get(key), {}) for key in (SOURCES_KEY, METADATA_KEY))
    if IMPORT_TIME_KEY in stored:  # An import renumbers versions, so a repeated cause may now name another event.
        metadata = {name: _without_stamp(each) for name, each in metadata.items() if isinstance(each, dict)}
    if isinstance(once := stored.get(ONCE_KEY), list):
        inherited = inherited | {ONCE_KEY: once}
    return {
        name: TimerSource(
            str(
                identities.get(name)
                or (f"{identity.hex}:{(at - EPOCH) // MICROSECOND}" if isinstance(identity, UUID) else identity)
            ),
            _dict_or(metadata.get(name), inherited),
        )
        for name, at in timers.items()
    }


def _without_stamp(metadata: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in metadata.items() if key != CAUSE_STAMP_KEY}


def repeated_sources(
    timers: Mapping[str, datetime],
    sources: Mapping[str, TimerSource],
    own: Mapping[str, Any],
    check: Callable[[list[NewEvent]], object],
) -> tuple[list[NewEvent], dict[str, Any]]:
    """Return the lists to write first, and the metadata by which a `$timers` event outlasts all earlier ones.

    `own` is that event's other metadata. `check` raises for an event that is too large.
    """
    lists: list[NewEvent] = []
    identities: dict[str, str] = {}
    metadata: dict[str, Any] = {}
    for name, source in sources.items():
        more: dict[str, Any] = {
            SOURCES_KEY: identities | {name: source.identity},
            METADATA_KEY: metadata | {name: source.metadata},
        }
        if metadata and not succeeds(check, [NewEvent(TIMERS_TYPE, b"", metadata={**own, **more, **_TRACE})]):
            data = encode_timers({each: timers[each] for each in identities})
            lists.append(NewEvent(TIMERS_TYPE, data, metadata={SOURCES_KEY: identities, METADATA_KEY: metadata}))
            metadata = {}
        identities, metadata = more[SOURCES_KEY], metadata | {name: source.metadata}
    return lists, {SOURCES_KEY: identities, METADATA_KEY: metadata}


def needs_no_earlier_list(event: Event) -> bool:
    """Return whether a `$timers` event has all that is known about its timers."""
    stored = event.metadata
    if SOURCES_KEY not in stored:
        return not timers_in(event)
    identities = _dict_or(stored[SOURCES_KEY], {})
    return identities.keys() <= _dict_or(stored.get(METADATA_KEY), identities).keys()


def _dict_or(value: object, default: dict[str, Any]) -> dict[str, Any]:
    return value if isinstance(value, dict) else default


def has_keep(decision: Sequence[object]) -> bool:
    """Return whether a decision has `Timer.keep()`."""
    return any(isinstance(each, _Keep) for each in decision)


def check_datetime(what: str, time: object, advice: str = "") -> datetime:
    """Return a time in UTC."""
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise InvalidArgument(f"{what} is not a datetime with a time zone, such as datetime.now(UTC){advice}")
    try:
        return time.astimezone(UTC)
    except OverflowError:
        raise InvalidArgument(f"{what} is outside the years 1 to 9999 in UTC") from None


def timers_to_write(
    pending: Mapping[str, datetime], decision: Sequence[object], now: datetime
) -> dict[str, datetime] | None:
    """Return the content of a decision's `$timers` event, or None if it needs none."""
    timers, changes = dict(pending), [each for each in decision if isinstance(each, Timer)]
    # A test may fire a timer before its time. Delays then count from that timer's time.
    start = max([now, *(each.at for each in changes[:1] if isinstance(each, Fired))])
    for change in changes:
        if isinstance(change, _Cancel):
            timers.pop(change.name, None)
        elif not isinstance(change, _Keep):
            timers[change.name] = start + change.delay if isinstance(change, _After) else change.at.astimezone(UTC)
    if len(timers) > TIMERS_MAX:
        raise TooLarge(f"a stream has at most {TIMERS_MAX} timers: set only the next ones; nothing was written")
    only_cancels = all(isinstance(change, _Cancel) for change in changes)
    return None if timers == pending and (only_cancels or not timers) else timers


def encode_timers(timers: Mapping[str, datetime]) -> bytes:
    """Return the data of a `$timers` event."""
    # Tools that freeze the time return subclasses of `datetime`, which msgspec passes to the hook.
    return msgspec.json.encode(timers, enc_hook=datetime.isoformat)


def timers_in(event: Event) -> dict[str, datetime]:
    """Return the timers of a `$timers` event. A malformed event has none, so that it cannot stop the worker."""
    if event.erased:
        return {}
    try:
        return {name: check_datetime(name, at) for name, at in _decode(event.data).items()}
    except msgspec.DecodeError, ValueError, InvalidArgument:
        log.warning("event %d of stream %r is no valid list of timers, so it sets none", event.version, event.stream)
        return {}
