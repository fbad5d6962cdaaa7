"""The query string of a request. Unknown and repeated parameters are refused, so that a typo never changes a read."""

from collections.abc import Collection
from datetime import datetime
from typing import TypedDict
from urllib.parse import parse_qs

from rewind.arguments import VERSION_MAX
from rewind.calls.calls import After
from rewind.core.feed import Now
from rewind.errors import InvalidArgument
from rewind.formats.start_positions import parse_after
from rewind.formats.times import parse_time
from rewind.gateway.conditions import parse_query
from rewind.queries import Match
from rewind_cluster.clock import TIMESTAMP_MAX
from rewind_cluster.names import shown

FILTER_PARAMETERS = ("type", "tag", "query", "prefix")
REPEATABLE = ("type", "tag")
DIGITS_MAX = 20  # A number of 64 bits has no more.


def is_number(text: str) -> bool:
    """Return whether a text is a whole number in decimal, without a sign."""
    return text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX


def parse_version(name: str, text: str) -> int | None:
    """Return the version after which to read a stream. `start` gives None, for the events that are left."""
    if text == "start":
        return None
    if not is_number(text):
        raise InvalidArgument(f"{name} {shown(text)} is not a version: give 0 or more, or start for what is left")
    return int(text)


def _plus_advice(time: str) -> str:
    return "; in a URL, + means a space, so write an offset's sign as %2B" if " " in time else ""


class FilterArguments(TypedDict):
    """The arguments with which `read_all` and `subscribe` select events."""

    types: list[str] | None
    tags: list[str] | None
    query: list[Match] | None
    prefix: str


class Query:
    """The parameters of a request, of which only the `known` ones are allowed. All methods raise `InvalidArgument`."""

    def __init__(self, query_string: bytes, known: Collection[str]) -> None:
        self.timeout_s: float | None = None  # for an append that must end sooner than others
        self.reports_repetition = False  # whether an append's answer says that an earlier request has written it
        try:
            text = query_string.decode()
            self._values = parse_qs(text, keep_blank_values=True, errors="strict") if text else {}
        except UnicodeDecodeError:
            raise InvalidArgument("the query is not percent-encoded UTF-8") from None
        for name, values in self._values.items():
            if name not in known:
                raise InvalidArgument(f"unknown parameter {shown(name)}; this route takes {', '.join(known)}")
            if len(values) > 1 and name not in REPEATABLE:
                raise InvalidArgument(f"the parameter {name} is given {len(values)} times; give it once")

    def optional(self, name: str) -> str | None:
        """Return a parameter, or None if it is absent."""
        return self._values[name][0] if name in self._values else None

    def text(self, name: str, default: str | None = None) -> str:
        """Return a parameter, which is required unless it has a default."""
        if (given := self.optional(name)) is not None:
            return given
        if default is None:
            raise InvalidArgument(f"the parameter {name} is missing")
        return default

    def flag(self, name: str, *, default: bool = False) -> bool:
        """Return a parameter that is `true` or `false`."""
        given = self.optional(name)
        if given not in (None, "true", "false"):
            raise InvalidArgument(f"{name} {shown(given)} is neither true nor false")
        return default if given is None else given == "true"

    def number(self, name: str, default: int, lowest: int = 0, highest: int = VERSION_MAX) -> int:
        """Return a parameter that is a whole number."""
        given = self.optional(name)
        if given is None:
            return default
        if not (is_number(given) and lowest <= int(given) <= highest):
            raise InvalidArgument(f"{name} {shown(given)} is not a number from {lowest} to {highest}")
        return int(given)

    def event_filter(self) -> FilterArguments:
        """Return the `FILTER_PARAMETERS`."""
        types, tags, text = self._values.get("type"), self._values.get("tag"), self.optional("query")
        if text is not None and (types or tags):
            raise InvalidArgument("query cannot be combined with type or tag; put them into its matches")
        query = None if text is None else parse_query(text)
        return FilterArguments(types=types, tags=tags, query=query, prefix=self.text("prefix", ""))

    def after(self) -> After | Now:
        """Return where a read of a context or a subscription starts."""
        try:
            return parse_after(self.text("after", "start"))
        except InvalidArgument as error:
            raise InvalidArgument(f"after {error}{_plus_advice(self.text('after'))}") from None

    def until(self) -> datetime | int | None:
        """Return the time or the timestamp at which a read of a context ends."""
        given = self.optional("until")
        if given is None:
            return None
        if given.isdigit():
            return self.number("until", 0, highest=TIMESTAMP_MAX)
        try:
            return parse_time(given)
        except InvalidArgument:
            raise InvalidArgument(
                f"until {shown(given)} is neither a time like 2025-03-01T12:00:00Z nor the timestamp of an event"
                f"{_plus_advice(given)}"
            ) from None
