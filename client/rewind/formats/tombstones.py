"""The data of tombstones, whose versions must follow when a copy renumbers a stream."""

from collections.abc import Callable
from typing import Literal

import msgspec

from rewind_cluster.deletion.requests import Tombstone

REMOVALS = Tombstone.DELETED.value, Tombstone.TRUNCATED.value  # An erasure leaves its events in their places.


class Coverage(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The events that a tombstone covers: the listed `versions`, or else those below `before` or below itself."""

    versions: list[int] | Literal["all"] | None = None
    before: int | None = None
    fields: list[str] | None = None

    @classmethod
    def parse(cls, data: bytes) -> Coverage | None:
        """Return None for a filler, an erased tombstone, or other data that a node has not written."""
        try:
            return msgspec.json.decode(data, type=cls)
        except msgspec.DecodeError, UnicodeError:
            return None


def renumbered(data: bytes, in_copy: Callable[[int], int]) -> bytes:
    """Return a tombstone's data with the copy's versions. `in_copy` gives 0 or less for an event that is not copied."""
    if (old := Coverage.parse(data)) is None:
        return data
    versions, before = old.versions, old.before
    if isinstance(versions, list):
        versions = [each for each in map(in_copy, versions) if each > 0]
    if before is not None and before > 1:
        before = max(0, in_copy(before - 1)) + 1
    new = Coverage(versions, before, old.fields)
    return data if new == old else msgspec.json.encode(new)
