"""Argument validation. An invalid argument raises at the call, before anything is sent.

Each `check_` function takes a value as the caller gave it, and returns it in the form that the core uses. It raises
`InvalidArgument`, or `TooLarge` for a value over a limit.
"""

import builtins
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Literal

from rewind.advice import A_TIME, NOTHING_SENT, Advice, advised
from rewind.errors import InvalidArgument, TooLarge
from rewind.tracing import Tracing
from rewind_cluster import names, queries, tags
from rewind_cluster.clock import COUNTER_BITS, TIMESTAMP_MAX
from rewind_cluster.errors import InvalidArgumentError, TooLargeError
from rewind_cluster.fast import native_fast_path
from rewind_cluster.names import (
    STREAM_BYTES_MAX,
    TYPES_MAX,
    check_context_name,
    check_stream_name,
    check_type_name,
    shown,
)
from rewind_cluster.protocol.client_messages import ANY_VERSION
from rewind_cluster.protocol.group_messages import ATTEMPTS_MAX, DELAY_MAX_US, check_group_name
from rewind_cluster.wire import UINT_MAX

Consistency = Literal["linearizable", "leader", "any"]

TIMEOUT_MAX_S = 3600.0  # nodes accept no later deadline
RETRY_AFTER_S = 1.0  # the default delay of `nack`
ACK_INTERVAL_MAX_S = 2  # An acknowledgement must reach the cluster well before its member's claim could time out.
RETRY_AFTER_MAX_S = DELAY_MAX_US / 1e6
# An iterable may be endless, so only this many items are read. That is far above any argument's limit.
ITEMS_MAX = 1 << 16
# The mappings whose items can be looked at without running an application's code. `frozendict` is new in Python 3.15.
PLAIN_MAPPINGS = (dict, OrderedDict, defaultdict, getattr(builtins, "frozendict", dict))
VERSION_MAX = UINT_MAX // 2  # far beyond any stream, and sums of two stay in 64 bits
AGE_MAX = timedelta(days=365_250)  # in microseconds, this still fits into 64 bits
# The timestamp of the year 2000. Unix times are lower, until 2092 even in nanoseconds.
TIMESTAMP_MIN = 946_684_800_000_000 << COUNTER_BITS


GIVE_VERSION = Advice(
    "give ANY, NO_STREAM or a number from 1 on",
    cli="give any, none or a number from 1 on",
    http="give the stream's version, or 0 for a new stream",
)
GIVE_TIME = Advice(*(f"give {time}, or the timestamp of an event" for time in A_TIME))
NONE_FOR_ALL = Advice("None for all", cli="leave it out for all", http="leave it out for all")


def with_client_errors[**P, T](check: Callable[P, T]) -> Callable[P, T]:
    """Wrap a shared validation function so that it raises this package's errors."""

    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return check(*args, **kwargs)
        except TooLargeError as error:
            raise TooLarge(f"{error}; {NOTHING_SENT}") from None
        except InvalidArgumentError as error:
            raise InvalidArgument(f"{error}; {NOTHING_SENT}") from None

    return checked


_check_stream = with_client_errors(check_stream_name)
check_type = with_client_errors(check_type_name)
check_context = with_client_errors(check_context_name)
check_group = with_client_errors(check_group_name)
check_tags = with_client_errors(tags.check_tags)
check_query = with_client_errors(queries.check_query)
check_mark = with_client_errors(names.check_mark_name)
check_marks = with_client_errors(names.check_marks)


@native_fast_path(STREAM_BYTES_MAX)
def check_stream(stream: object) -> str:
    """Return the name of a stream."""
    if type(stream) is str and stream.isascii() and stream.isprintable() and 0 < len(stream) <= STREAM_BYTES_MAX:
        return stream  # fast path: every append checks this, and nearly all names qualify
    return _check_stream(stream)


def bounded[T](name: str, items: Iterable[T]) -> tuple[T, ...]:
    """Return the items of an iterable argument. Raises `TooLarge` if it seems to have no end."""
    taken = tuple(islice(items, ITEMS_MAX + 1))
    if len(taken) > ITEMS_MAX:
        raise TooLarge(f"{name} has more than {ITEMS_MAX} items, which is far over the limit; {NOTHING_SENT}")
    return taken


def check_timeout(timeout: object) -> int:
    """Convert a timeout from seconds to microseconds."""
    if isinstance(timeout, bool) or not isinstance(timeout, int | float):
        raise InvalidArgument(f"timeout {shown(timeout)} is not a number of seconds")
    if not 0 < timeout <= TIMEOUT_MAX_S:
        raise InvalidArgument(f"timeout {shown(timeout)} is not between 0 and {TIMEOUT_MAX_S:.0f} seconds")
    return max(1, int(timeout * 1_000_000))


def check_expected(expected: object) -> int:
    """Return the version that an append expects."""
    if type(expected) is not int or not ANY_VERSION <= expected <= VERSION_MAX:
        raise advised(InvalidArgument(f"expected {shown(expected)} is not a version:"), GIVE_VERSION)
    return expected


def check_after(after: object) -> int:
    """Return the version after which to read."""
    if type(after) is not int or not 0 <= after <= VERSION_MAX:
        raise InvalidArgument(f"after {shown(after)} is not a version: give 0 or more")
    return after


def check_time(time: datetime, name: str = "after") -> int:
    """Return the highest hybrid-clock timestamp that is not later than a `datetime`."""
    if time.utcoffset() is None:
        raise InvalidArgument(f"{name} {time} has no time zone: give it tzinfo=UTC, or .astimezone() for local time")
    time_us = (time - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    # A timestamp is the microseconds, followed by `COUNTER_BITS` bits of a logical counter. All those are set here.
    return min(max(0, ((time_us + 1) << COUNTER_BITS) - 1), TIMESTAMP_MAX)


def check_until(until: object) -> int:
    """Return the timestamp up to which to read."""
    if isinstance(until, datetime):
        return check_time(until, "until")
    if type(until) is not int or not 0 <= until <= TIMESTAMP_MAX:
        raise advised(InvalidArgument(f"until {shown(until)} is not a time:"), GIVE_TIME)
    if 0 < until < TIMESTAMP_MIN:
        problem = f"until {until} is too small for the timestamp of an event, which is not a Unix time:"
        raise advised(InvalidArgument(problem), GIVE_TIME)
    return until


def check_before(before: object) -> int | None:
    """Return the version below which to read, None for no bound."""
    if before is not None and (type(before) is not int or not 1 <= before <= VERSION_MAX):
        raise InvalidArgument(f"before {shown(before)} is not a version: give 1 or more")
    return before


def check_limit(limit: object) -> int | None:
    """Return how many events to read at most, None for all."""
    if limit is not None and (type(limit) is not int or not 0 <= limit <= VERSION_MAX):
        advice = Advice("give None for all, or 0 or more", cli="give 0 or more", http="give 0 or more")
        raise advised(InvalidArgument(f"limit {shown(limit)} is not a number of events:"), advice)
    return limit


def check_flag(name: str, flag: object) -> bool:
    """Return a flag, which must be True or False."""
    if type(flag) is not bool:
        raise InvalidArgument(f"{name} {shown(flag)} is not True or False")
    return flag


def check_prefix(prefix: object) -> str:
    """Return the stream name prefix to filter by, "" for all streams."""
    return "" if isinstance(prefix, str) and not prefix else check_stream(prefix)


def check_types(types: object) -> tuple[str, ...] | None:
    """Return the event types to filter by, None for all."""
    if types is None:
        return None
    if isinstance(types, str | bytes) or not isinstance(types, Iterable):
        raise InvalidArgument(f"types {shown(types)} is not a list of types: give several, or None for all")
    checked = tuple(dict.fromkeys(map(check_type, bounded("types", types))))
    if not 0 < len(checked) <= TYPES_MAX:
        raise advised(InvalidArgument(f"types names {len(checked)} types: give 1 to {TYPES_MAX}, or"), NONE_FOR_ALL)
    return checked


def check_tracing(tracing: Tracing | None) -> Tracing | None:
    """Return the `tracing` argument, which is None or has a `begin` method."""
    if tracing is not None and not callable(getattr(tracing, "begin", None)):
        raise InvalidArgument(f"tracing {shown(tracing)} traces no appends: give a rewind.otel.Tracing, or None")
    return tracing


def check_fresh(consistency: object) -> bool:
    """Return whether the `consistency` argument asks for a read at the leader."""
    if not isinstance(consistency, str) or consistency not in ("linearizable", "leader", "any"):
        raise InvalidArgument(f'consistency {shown(consistency)} is not "linearizable", "leader" or "any"')
    return consistency != "any"


def check_retention(max_age: object, max_events: object) -> tuple[int, int]:
    """Return the limits of a retention policy: the age in microseconds and the number of events, 0 for no limit."""
    if max_age is not None and (not isinstance(max_age, timedelta) or not timedelta(0) < max_age <= AGE_MAX):
        advice = Advice("timedelta of up to 1000 years, or None", cli="duration of up to 1000 years")
        raise advised(InvalidArgument(f"max_age {shown(max_age)} is not a positive"), advice)
    if max_events is not None and (type(max_events) is not int or not 1 <= max_events <= VERSION_MAX):
        advice = Advice("give 1 or more, or None", cli="give 1 or more")
        raise advised(InvalidArgument(f"max_events {shown(max_events)} is not a number of events:"), advice)
    return (0 if max_age is None else max_age // timedelta(microseconds=1)), max_events or 0


def check_max_attempts(max_attempts: object) -> int:
    """Return how often an event of a group may fail."""
    if type(max_attempts) is not int or not 1 <= max_attempts <= ATTEMPTS_MAX:
        raise InvalidArgument(f"max_attempts {shown(max_attempts)} is not a number from 1 to {ATTEMPTS_MAX}")
    return max_attempts


def check_ack_interval(interval: object) -> int:
    """Convert a group member's `ack_interval` from seconds to microseconds."""
    if isinstance(interval, bool) or not isinstance(interval, int | float) or not 0 <= interval <= ACK_INTERVAL_MAX_S:
        raise InvalidArgument(
            f"ack_interval {shown(interval)} is not a number of seconds from 0 to {ACK_INTERVAL_MAX_S}"
        )
    return round(interval * 1_000_000)


def check_retry_after(retry_after: object) -> int:
    """Convert a delay from seconds to microseconds."""
    if isinstance(retry_after, bool) or not isinstance(retry_after, int | float):
        raise InvalidArgument(f"retry_after {shown(retry_after)} is not a number of seconds")
    if not 0 <= retry_after <= RETRY_AFTER_MAX_S:
        raise InvalidArgument(f"retry_after {shown(retry_after)} is not between 0 and {RETRY_AFTER_MAX_S:.0f} seconds")
    return int(retry_after * 1_000_000)
