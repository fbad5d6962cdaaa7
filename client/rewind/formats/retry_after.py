"""The HTTP header `Retry-After` (RFC 9110, 10.2.3). Services also give fractions, negative numbers or Unix times."""

import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

UNIX_TIME_MIN_S = 1e9  # As a delay this would be 31 years, and as a time it is in 2001.
UNIX_TIME_MAX_S = 1e10

_NUMBER = r"\s*-?\d+(\.\d+)?\s*"


def retry_after_s(header: str, date_header: str = "") -> float | None:
    """Return the delay that a header asks for, or None if it is malformed. A time counts from the answer's `Date`.

    HTTP libraries join repeated headers with commas. The longest of such numbers counts.
    """
    if re.fullmatch(f"{_NUMBER}(,{_NUMBER})*", header, re.ASCII):
        seconds = max(map(float, header.split(",")))
        if not UNIX_TIME_MIN_S <= seconds < UNIX_TIME_MAX_S:
            return seconds
    elif header and (date := _http_date(header)):
        seconds = date.timestamp()
    else:
        return None
    return seconds - (_http_date(date_header) or datetime.now(UTC)).timestamp()


def _http_date(text: str) -> datetime | None:
    try:
        date = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    return date if date.tzinfo else date.replace(tzinfo=UTC)
