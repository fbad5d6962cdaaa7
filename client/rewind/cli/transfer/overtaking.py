"""The rule by which every export without a fixed end decides whether a deletion has overtaken it.

An export reads up to a cut, and the application goes on meanwhile. A truncation or deletion after the cut can take
events before they are read. An erasure can reach only those of a stream's events that are read after it. In both cases
the export has a state that the stream never had, so it must go on through that tombstone.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from rewind.blocking.store import Store
from rewind.cli.transfer.partition_reads import read_to_ends
from rewind.cli.transfer.temporary_tables import collected
from rewind.core.base.rows import Filter
from rewind.events import TOMBSTONE_TYPES, Event
from rewind.formats.tombstones import Coverage
from rewind_cluster.deletion.requests import Tombstone

TOMBSTONES_PER_LOOKUP = 50_000  # A lookup may scan a whole Parquet copy. So many tombstones take some 20 MB.

# For some streams, the version up to which the export has each without a gap. Those that it lacks may be left out.
LastVersions = Callable[[set[str]], Mapping[str, int]]


def overtaking(
    store: Store, cut: Mapping[int, int], last_versions: LastVersions, prefix: str = "", node_id: str | None = None
) -> Iterator[Event]:
    """Yield the tombstones after a cut through which an export must go on. `cut` has a position by partition."""
    kinds = Filter(tuple(sorted(TOMBSTONE_TYPES)), prefix)
    # If it waited for the caller, the search might never catch up with an application that deletes.
    tombstones = collected(read_to_ends(store, cut, kinds, node_id))
    while some := list(islice(tombstones, TOMBSTONES_PER_LOOKUP)):
        last = last_versions({each.stream for each in some})
        yield from (each for each in some if last.get(each.stream, 0) < _version_needed(each))


def _version_needed(tombstone: Event) -> int:
    """Return the version up to which an export must have a stream, so that a later tombstone has not spoilt it."""
    if tombstone.type == Tombstone.ERASED:
        return tombstone.version
    covered = Coverage.parse(tombstone.data)
    return ((covered and covered.before) or tombstone.version) - 1
