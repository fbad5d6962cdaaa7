"""A reference model of tags and queries. It shares no code with the product's encoding or matching."""

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import msgpack

if TYPE_CHECKING:
    from histories.uncompacted import LoggedEvent

_TAGGED = re.compile(rb"\xde..\xd9\x05\$tags", re.DOTALL)


@lru_cache(1_000)
def tags_of(metadata: bytes | None) -> tuple[str, ...]:
    """Return the tags in an event's packed metadata."""
    return tuple(msgpack.unpackb(metadata)["$tags"]) if metadata and _TAGGED.match(metadata) else ()


class ModelQuery(NamedTuple):
    """A query and a prefix of stream names. Each of the `matches` is a list of types and a list of tags."""

    matches: Sequence[Sequence[Sequence[str]]]
    prefix: str = ""

    def selects(self, event: "LoggedEvent") -> bool:
        """Return whether an event matches."""
        own = tags_of(event.metadata)
        return event.stream.startswith(self.prefix) and any(
            (not types or event.type in types) and all(tag in own for tag in tags) for types, tags in self.matches
        )
