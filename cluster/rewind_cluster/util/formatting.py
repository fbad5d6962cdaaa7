"""Formatting of durations, sizes and lists, shared by nodes' messages and the command line's tables."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

GIGABYTE = 1_000_000_000
MEGABYTE = 1_000_000
KILOBYTE = 1000
DECIMALS_BELOW_GB = 100  # Larger sizes have three digits even without a decimal.
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
UNITS_US = {"s": 1_000_000, "m": 60_000_000, "h": 3_600_000_000, "d": 86_400_000_000}
DURATION = re.compile(r"([0-9]{1,6})([smhd])")  # Logs have settings in this form, so it must never accept less.
NO_ZONE = "has no time zone: end it with Z for UTC, or with an offset such as -05:00"
PLAIN_DATE_YEARS = range(1970, 2104)  # Eight digits with another year are some other number, such as a position.
# The forms of ISO 8601 that commands accept. `datetime.fromisoformat` alone would misread some others.
ISO_TIME = re.compile(
    r"""
    \d{4} (?: -\d\d-\d\d | \d{4} | -W\d\d(?:-\d)? | W\d\d\d? )
    (?:
        (?: [^-+.\d] | -(?=\d\d:\d\d:) )  # behind a date, "-02:00" is an offset
        (?: [01]\d | 2[0-3] ) (?! -\d+\Z )  # "14-15" means minutes, as in a file's name, and no offset
        (?: :?\d\d (?: :?\d\d (?: [.,:] \d{1,6} (?P<below_microseconds>\d*) )? )? )?
        (?P<zone> [ ]?Z | [ ]?[-+]\d\d (?: :?\d\d (?: :?\d\d )? )? )?
    )?
    """,
    re.ASCII | re.VERBOSE,
)
_DATE = r"\d{4}(?:-\d\d-\d\d|\d{4}|-W\d\d(?:-\d)?|W\d\d\d?)"
_COLON_BEFORE_FRACTION = re.compile(rf"\A({_DATE}.\d\d:\d\d:\d\d):(?=\d)", re.ASCII | re.DOTALL)
_OFFSET = re.compile(rf"\A({_DATE}.\d\d[^-+]*[-+])(\d\d)(:?)(\d\d)(?:\3(\d\d))?", re.ASCII | re.DOTALL)


def from_iso(text: str) -> datetime:
    """Do what `datetime.fromisoformat` does, and also read two forms that events and exports have.

    Python refuses a colon before the fraction of a second since 3.14, and an offset such as `+01:75` since 3.15.
    """
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        return datetime.fromisoformat(_OFFSET.sub(_carried, _COLON_BEFORE_FRACTION.sub(r"\1.", text)))


def _carried(offset: re.Match[str]) -> str:
    """Return a time whose offset has fewer than 60 minutes and seconds."""
    time, hours, colon, minutes, seconds = offset.groups("0")
    total_s = int(hours) * 3600 + int(minutes) * 60 + int(seconds)
    return f"{time}{total_s // 3600:02}{colon}{total_s // 60 % 60:02}{colon}{total_s % 60:02}"


def parse_iso_time(text: str) -> datetime:
    """Return the time that a text names, to the microsecond, or raise `ValueError`. No offset means UTC."""
    text = text.replace("z", "Z")  # RFC 3339 allows both.
    if not ISO_TIME.fullmatch(text):
        raise ValueError(text)
    time = from_iso(text)
    if text.isdigit() and time.year not in PLAIN_DATE_YEARS:
        raise ValueError(text)
    return time if time.tzinfo else time.replace(tzinfo=UTC)


def lacks_zone(text: str) -> bool:
    """Return whether a valid ISO time has neither `Z` nor an offset. An operator's zone need not be the machine's."""
    found = ISO_TIME.fullmatch(text.replace("z", "Z"))
    return not (found and found["zone"])


def shown_time(time_us: int) -> str:
    """Return microseconds since 1970 as a time in UTC."""
    return (EPOCH + time_us * MICROSECOND).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def parse_duration_us(text: str) -> int | None:
    """Return the microseconds of a duration such as `30m`, or None for any other text."""
    found = DURATION.fullmatch(text)
    return int(found[1]) * UNITS_US[found[2]] if found else None


def format_duration(duration_us: int) -> str:
    """Return a duration in the largest unit that divides it, as in `30m`, or else in seconds with a fraction."""
    whole = (f"{duration_us // us}{unit}" for unit, us in reversed(UNITS_US.items()) if duration_us % us == 0)
    return next(whole, f"{duration_us / 1e6}s")


def format_age(seconds: int) -> str:
    """Return a time in its largest unit."""
    for size, unit in ((86_400, "d"), (3600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


def format_transfer_time(size: int, bytes_per_second: int) -> str:
    """Return how long it takes to copy `size` bytes, rounded up to minutes."""
    return f"{-(-size // (bytes_per_second * 60)) or 1} min"


def format_bytes(count: int | None) -> str:
    """Return a size in about three digits, "?" if it is unknown."""
    if count is None:
        return "?"
    if count < KILOBYTE:
        return f"{count} B"
    if count <= MEGABYTE - KILOBYTE:
        return f"{-(-count // KILOBYTE)} kB"
    if count < GIGABYTE:
        return f"{-(-count // MEGABYTE)} MB"
    gigabytes = count / GIGABYTE
    return f"{gigabytes:.1f} GB" if gigabytes < DECIMALS_BELOW_GB else f"{gigabytes:,.0f} GB"


def listed(items: list[str]) -> str:
    """Join items as "a, b and c"."""
    return " and ".join([", ".join(items[:-1]), items[-1]] if len(items) > 1 else items)


def ranges(partitions: Iterable[int]) -> str:
    """Return sorted numbers with consecutive ones as ranges, such as "1-3, 7"."""
    runs: list[list[int]] = []
    for partition in sorted(partitions):
        if runs and runs[-1][-1] == partition - 1:
            runs[-1][1:] = [partition]
        else:
            runs.append([partition])
    return ", ".join("-".join(map(str, run)) for run in runs)


def partition_list(partitions: list[int]) -> str:
    """Return "partition 3" or "partitions 1-3, 7"."""
    return f"partition{'' if len(partitions) == 1 else 's'} {ranges(partitions)}"
