"""Times in imported files and in `--after`: ISO 8601, where no offset means UTC.

`datetime.fromisoformat` alone would misread some: it takes any character between date and time, so "1711011200000" is
a day of the year 1711, and it takes a fraction of a minute for one of a second. So the form is checked first.
"""

import re
from contextlib import suppress
from datetime import datetime

from rewind.errors import InvalidArgument
from rewind_cluster.names import shown
from rewind_cluster.util.formatting import ISO_TIME, from_iso, parse_iso_time

# This matches a fraction of more than six digits. Group 1 has the first six, unless they are all zero.
_BELOW_MICROSECONDS = re.compile(r"(?:\.000000|(\.\d{6}))\d+Z\Z")
# These would pass for times with an offset: a Unix time before a zone, and minutes behind a dash.
_ONLY_LIKE_AN_OFFSET = re.compile(r"\d{9}.*|[-\d]{8,10}\D\d\d-\d+")
# Python took a fraction in these places before 3.14: behind any number, without digits, and behind an offset's colon.
_ODD_FRACTION = re.compile(r"[.,](?:\d{6}[^-+Z]*|\d*)(?=[-+Z]|\Z)|(?<=[-+]\d\d:\d\d:\d\d):\d+\Z", re.ASCII)
_SPACE_BEFORE_OFFSET = re.compile(r"([.,]\d+) (?=[-+Z])")


def parse_time(given: str) -> datetime:
    """Return the time that a text names, to the microsecond. Raises `InvalidArgument`."""
    try:
        return parse_iso_time(_readable(given))
    except ValueError:
        raise _invalid_time(given) from None


def time_text(given: object) -> str:
    """Return a time as it is stored: unchanged if it has an offset, else in ISO with `Z`. Raises `InvalidArgument`."""
    if not isinstance(given, str):
        raise _invalid_time(given)
    given = _readable(given.replace("z", "Z"))
    time = _from_iso(given)
    if time.tzinfo is not None and not _ONLY_LIKE_AN_OFFSET.fullmatch(given):
        return given
    found = ISO_TIME.fullmatch(given)
    if not found:
        raise _invalid_time(given)
    # A `datetime` drops the digits below a microsecond, so they are taken from the text.
    digits = (found["below_microseconds"] or "").rstrip("0")
    return f"{time.isoformat(timespec='microseconds' if digits else 'auto')}{digits}Z"


def exported_time_text(given: object) -> str:
    """Return what `time_text` does, and also keep the odd times with an offset that 0.2.0 and 0.3.0 have exported."""
    try:
        return time_text(given)
    except InvalidArgument:
        with suppress(ValueError):
            if isinstance(given, str) and from_iso(_ODD_FRACTION.sub("", given)).tzinfo is not None:
                return given
        raise


def is_stored_unchanged(value: object) -> bool:
    """Return whether a value is a well-formed time that `time_text` returns as it is."""
    try:
        return isinstance(value, str) and bool(ISO_TIME.fullmatch(value)) and _from_iso(value).tzinfo is not None
    except InvalidArgument:
        return False


def cut_to_microseconds(text: str) -> str:
    """Cut a result of `time_text` to microseconds, as releases before 0.3.0 stored times without an offset."""
    return _BELOW_MICROSECONDS.sub(r"\1Z", text)


def _readable(given: str) -> str:
    """Remove the space before an offset where Python refuses it, which depends on the digits of the fraction."""
    try:
        from_iso(given)
    except ValueError:
        return _SPACE_BEFORE_OFFSET.sub(r"\1", given) if ISO_TIME.fullmatch(given) else given
    return given


def _from_iso(given: str) -> datetime:
    try:
        return from_iso(given)
    except ValueError:
        raise _invalid_time(given) from None


def _invalid_time(given: object) -> InvalidArgument:
    return InvalidArgument(
        f"its time {shown(given)} is not an ISO time such as 2024-05-01T12:00:00+02:00; convert it, or move it into "
        "the metadata, where any value is kept"
    )
