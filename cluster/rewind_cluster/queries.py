"""Queries and append conditions: their form in messages, their limits, and which events they match.

A query is a list of *matches*, joined by "or". A match selects the events that have one of its types and all of its
tags. An empty list of types or of tags selects all events.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

from rewind_cluster.errors import InvalidArgumentError, TooLargeError
from rewind_cluster.names import TYPES_MAX, check_tag, check_type_name, partition_key, shown
from rewind_cluster.tags import Tags, tags_in
from rewind_cluster.wire import Number, Row, Text

MATCHES_MAX = 64
QUERY_TAGS_MAX = 64

# Decoding allows more than `check_query` does, so that a query just over a limit gets an error that names it.
Names = Annotated[tuple[str, ...], Meta(max_length=2 * TYPES_MAX)]


class MatchRow(Row, frozen=True):
    """A match in a message."""

    types: Names
    tags: Names


QueryRows = Annotated[tuple[MatchRow, ...], Meta(max_length=2 * MATCHES_MAX)]


class ConditionRow(Row, frozen=True):
    """A condition in a message: no event after position `after` may match, in a stream that begins with `prefix`.

    With `after` None, no remaining event may match, and it does not matter that others have expired.
    """

    query: QueryRows
    after: Number | None
    prefix: Text


def check_query(rows: Sequence[MatchRow]) -> QueryRows:
    """Return a query with its names validated, or raise `InvalidArgumentError` or `TooLargeError`."""
    if not rows:
        raise InvalidArgumentError("the query is empty: give a Match, or Match() for all events")
    for what, count, limit in (
        ("matches", len(rows), MATCHES_MAX),
        ("tags", sum([len(row.tags) for row in rows]), QUERY_TAGS_MAX),
        ("types", sum([len(row.types) for row in rows]), TYPES_MAX),
    ):
        if count > limit:
            raise TooLargeError(f"a query with {count} {what} is over the limit of {limit}")
    return tuple([MatchRow(tuple(map(check_type_name, row.types)), tuple(map(check_tag, row.tags))) for row in rows])


def prefix_obstacle(prefix: str, streams: Iterable[str], *, is_partitioned: bool) -> str:
    """Return why a condition with this prefix cannot guard an append to these streams, or ""."""
    if is_partitioned and partition_key(prefix) is None:
        return "a condition needs an ordered context, or a prefix with a partition key, like {tenant-7}"
    for stream in streams:
        if not stream.startswith(prefix):
            return f"stream {shown(stream)} must begin with the condition's prefix {shown(prefix)}"
    return ""


class TaggedMatch(NamedTuple):
    """A match that has tags."""

    types: frozenset[str]
    tags: frozenset[str]


class Query:
    """A query, prepared so that the cost of testing an event hardly depends on the number of matches.

    `types` are those of all matches without tags, `tagged` the other matches. `matches_all`: one match is empty.
    """

    __slots__ = ("by_tag", "matches_all", "name_count", "tagged", "types")

    def __init__(self, rows: Iterable[MatchRow]) -> None:
        self.matches_all = False
        self.name_count = 0
        self.types: set[str] = set()
        types_by_tags: dict[frozenset[str], frozenset[str]] = {}  # Matches with equal tags become one.
        for row in rows:
            self.name_count += len(row.types) + len(row.tags)
            if tags := frozenset(row.tags):
                types = frozenset(row.types)
                earlier = types_by_tags.get(tags, types)
                types_by_tags[tags] = earlier | types if earlier and types else frozenset()
            else:
                self.types.update(row.types)
                self.matches_all |= not row.types
        self.tagged = [TaggedMatch(types, tags) for tags, types in types_by_tags.items()]
        # Each match is listed under one of its tags: the one that the fewest matches have.
        uses = Counter([tag for tags in types_by_tags for tag in tags])
        self.by_tag: dict[str, list[TaggedMatch]] = {}
        for match in self.tagged:
            self.by_tag.setdefault(min(sorted(match.tags), key=uses.__getitem__), []).append(match)

    # Short form: `TagMatcher.matches` in `fast/tags.pxi`.
    def matches(self, event_type: str, tags: Tags) -> bool:
        """Return whether an event of this type and with these tags matches."""
        if event_type in self.types or self.matches_all:
            return True
        by_tag = self.by_tag
        for tag in tags:
            if tag in by_tag:
                for types, wanted in by_tag[tag]:
                    if (not types or event_type in types) and wanted.issubset(tags):
                        return True
        return False

    def matches_packed(self, event_type: str, metadata: bytes | None) -> bool:
        """Return whether an event of this type and with this packed metadata matches."""
        return self.matches(event_type, tags_in(metadata))
