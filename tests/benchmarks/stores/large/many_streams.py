"""The store of `operations.py`: one partition with many short streams, written with a node's own classes.

Time passes in *ticks*. In each tick a *cohort* of 50 streams begins. Each of them gets 5 to 20 events of 40 bytes, each
in an append of its own, after the delays in `DELAYS`. So the second event comes some hundred appends after the first,
and the twentieth about twelve million. Names are random, as UUIDs are. A stream's first event has the tag of a
customer, who has four streams.

The index gets eight segments of one size. So a node begins at once with the largest merge that such a store can have.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import count, takewhile
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.columns import ID_BYTES, Events, pack_events
from rewind_cluster.entry import Entry, build_entry
from rewind_cluster.records import NO_SESSION, RecordBatch, pack_run
from rewind_cluster.tags import EMPTY_MAP, join_tags
from rewind_node.partition.applied.applying import CHECKPOINT_ROWS, EventIndex
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.index.segment_tree import MERGED_AT_ONCE
from rewind_node.storage.log.store import Store
from stores.large.filling import CONTEXT, bootstrap, copy_database

PARTITION = 1
COHORT = 50
DELAYS = (0, 1, 3, 10, 30, 100, 300, 600, 1000, 1500, 2000, 3000, 4000, 5000, 6000, 8000, 10000, 12000, 15000, 20000)
DATA = b'{"amount":1234,"email":"ada@example.org"}'
COMMIT_TICKS = 256
# The first events are alone in their streams. The benchmark looks for their addresses in the nodes' files.
ERASED, FORGOTTEN, DAMAGED = MARKED = "erased", "forgotten", "damaged"
FORGOTTEN_CUSTOMER = "customer:-7"


class Filled(NamedTuple):
    """The contents of a filled store, without the events of `MARKED`."""

    ticks: int
    events: int
    version_sum: int


def address(marked: str) -> str:
    """Return the text that only the event of one of the `MARKED` streams has."""
    return f"{marked}@example.com"


def stream_name(number: int) -> str:
    """Return the name of a stream. The first `COHORT` numbers are those of the first cohort."""
    return f"order-{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def version_after(ticks: int, cohort: int) -> int:
    """Return the version of a cohort's streams after so many ticks."""
    return min(5 + cohort * 7 % 16, sum(cohort + delay < ticks for delay in DELAYS))


def _appends(tick: int) -> Iterator[tuple[int, int]]:
    """Yield the cohorts that get an event in a tick, each with that event's version."""
    for version, delay in enumerate(takewhile(tick.__ge__, DELAYS), 1):
        if version <= 5 + (tick - delay) * 7 % 16:
            yield tick - delay, version


class _Writer:
    """The log and the indexes of one replica."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.index = EventIndex(PARTITION, store, store.known_state(PARTITION).applied)
        entries = [*map(Entry.decode, store.scan_entries(PARTITION, 1, store.last_index(PARTITION)))]
        for entry in entries[self.index.applied :]:
            self.index.apply(entry)
        self._last = entries[-1]

    def append(self, streams: list[str], version: int, data: bytes, tags: Sequence[str]) -> None:
        """Log and apply one entry with an append to each stream."""
        last, position, size = self._last, self.index.position(CONTEXT) + 1, len(streams)
        metadata = [join_tags([tag], EMPTY_MAP) for tag in tags] or None
        types = ["Placed" if version == 1 else "Changed"] * size
        events = pack_events(Events(os.urandom(ID_BYTES * size), types, [data] * size, metadata))
        body = pack_run(RecordBatch(NO_SESSION, position, position, 0, streams, [version] * size, None, None), events)
        timestamp = max(time.time_ns() // 1000 << COUNTER_BITS, last.last_timestamp + 1)
        self._last = build_entry(
            last.term, last.index + 1, timestamp, last.digest, body, CONTEXT,
            position=position, count=size, has_tags=bool(tags),
        )  # fmt: skip
        self._store.append_entries(PARTITION, [self._last])
        self.index.apply(self._last)

    def checkpoint(self) -> None:
        """Write a segment."""
        store = self._store
        self.index.begin_checkpoint()
        while not self.index.write_checkpoint(CHECKPOINT_ROWS):
            store.engine.commit_without_journal()
        store.put_replica_state(PARTITION, replace(store.known_state(PARTITION), applied=self.index.checkpointed))
        store.engine.commit_without_journal()


def write_events(store: Store, events: int, entry_events: int) -> Filled:
    """Write at least so many events, with `entry_events` in each entry."""
    writer, written, version_sum, segments = _Writer(store), 0, 0, 0
    for marked in MARKED:
        data = b'{"amount":1,"customer":-7,"email":"%b"}' % address(marked).encode()
        is_forgotten = marked == FORGOTTEN
        writer.append(
            [marked], 1, data if is_forgotten else data.replace(b"-7", b"-8"), [FORGOTTEN_CUSTOMER][:is_forgotten]
        )
    for tick in count():
        for cohort, version in _appends(tick):
            for first in range(cohort * COHORT, (cohort + 1) * COHORT, entry_events):
                numbers = range(first, first + entry_events)
                tags = [f"customer:{each // 20000 * 5000 + each % 5000}" for each in numbers] if version == 1 else []
                writer.append([*map(stream_name, numbers)], version, DATA, tags)
            written, version_sum = written + COHORT, version_sum + COHORT * version
        if not tick % COMMIT_TICKS:
            store.engine.commit_without_journal()
        if written * MERGED_AT_ONCE >= events * (segments + 1):
            writer.checkpoint()
            segments += 1
        if written >= events:
            return Filled(tick + 1, written, version_sum)
    raise AssertionError


def fill(directory: Path, port_base: int, events: int, entry_events: int) -> Filled:
    """Create the data directories of three nodes that all have the events."""
    first, *others = bootstrap(directory, port_base, "", partitions=1)
    with closing(LmdbEngine.open(first)) as engine:
        filled = write_events(Store(engine), events, entry_events)
    for other in others:
        copy_database(first, other)
    return filled
