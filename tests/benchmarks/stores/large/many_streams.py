"""The store of `operations.py`: a shop's orders in many short streams, written with a node's own classes.

Time passes in *ticks*. In each tick a *cohort* of 50 streams begins. Each of them gets 5 to 20 JSON events, each in an
append of its own, after the delays in `DELAYS`. So the second event comes some hundred appends after the first, and the
twentieth about twelve million. Names are random, as UUIDs are. A stream's first event has the tag of a customer, who
has four streams.

Each index gets eight segments of one size. So a node begins at once with the largest merges that such a store can have.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from itertools import count, takewhile
from pathlib import Path
from typing import NamedTuple

import msgpack
from msgspec.structs import replace

from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.columns import ID_BYTES, Events, pack_events
from rewind_cluster.entry import Entry, build_entry
from rewind_cluster.names import SLOTS, slot
from rewind_cluster.records import RecordBatch, pack_run, pack_session
from rewind_cluster.tags import join_tags
from rewind_node.partition.applied.applying import CHECKPOINT_ROWS, EventIndex
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.index.merge_scheduler import MERGED_AT_ONCE
from rewind_node.storage.log.store import NodeStore
from stores.large.events import content
from stores.large.filling import COMMIT_EVENTS, CONTEXT, bootstrap, copy_database
from stores.rewind_servers import PARTITIONS

COHORT = 50
DELAYS = (0, 1, 3, 10, 30, 100, 300, 600, 1000, 1500, 2000, 3000, 4000, 5000, 6000, 8000, 10000, 12000, 15000, 20000)
CONTENTS = 4001  # So many orders are used in rotation for each version, which is more than a compressor remembers.
FORGOTTEN, DAMAGED = "forgotten", "damaged"
FORGOTTEN_CUSTOMER = "customer:forgotten"


class Append(NamedTuple):
    """One event. Its metadata is packed, with any tag."""

    stream: str
    version: int
    type: str
    data: bytes
    metadata: bytes


class Filled(NamedTuple):
    """The contents of a filled store, without the events of `MARKED`."""

    ticks: int
    events: int
    version_sum: int


def partition_of(stream: str) -> int:
    """Return a stream's partition."""
    return 1 + slot(stream) * PARTITIONS // SLOTS


# The first events are alone in their streams. The benchmark looks for their addresses in the nodes' files.
ERASED = [*{partition_of(name): name for name in map("erased-{:02}".format, range(100))}.values()]
MARKED = [*ERASED, FORGOTTEN, DAMAGED]


def address(marked: str) -> str:
    """Return the text that only the event of one of the `MARKED` streams has."""
    return f"{marked}@example.com"


def stream_name(number: int) -> str:
    """Return the name of a stream. The first `COHORT` numbers are those of the first cohort."""
    return f"order-{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def version_after(ticks: int, cohort: int) -> int:
    """Return the version of a cohort's streams after so many ticks."""
    return min(5 + cohort * 7 % 16, sum(cohort + delay < ticks for delay in DELAYS))


@cache
def _content(number: int, version: int) -> tuple[str, bytes, bytes]:
    kind, data, metadata = content(number, version, "orders")
    return kind, data, msgpack.packb(metadata)


def ticks_of(events: int) -> Iterator[list[Append]]:
    """Yield the appends of each tick, until there are so many."""
    for tick in count():
        appends = []
        for version, delay in enumerate(takewhile(tick.__ge__, DELAYS), 1):
            cohort = tick - delay
            for number in range(cohort * COHORT, (cohort + 1) * COHORT) if version <= 5 + cohort * 7 % 16 else ():
                kind, data, metadata = _content(number % CONTENTS, version)
                if version == 1:
                    metadata = join_tags([f"customer:{number // 20000 * 5000 + number % 5000}"], metadata)
                appends.append(Append(stream_name(number), version, kind, data, metadata))
        yield appends
        if (events := events - len(appends)) <= 0:
            return


class _Writer:
    """The log and the indexes of one replica, with `entry_events` appends in each entry."""

    def __init__(self, store: NodeStore, partition: int, entry_events: int) -> None:
        self._store, self._partition, self._entry_events = store, partition, entry_events
        self._index = EventIndex(partition, store, store.known_state(partition).applied, PARTITIONS)
        entries = [*map(Entry.decode, store.scan_entries(partition, 1, store.last_index(partition)))]
        for entry in entries[self._index.applied :]:
            self._index.apply(entry)
        self._last = entries[-1]
        self._waiting: list[Append] = []
        self._log(pack_session(""), 0, position=0, count=0, has_tags=False)
        self._session = self._last.index

    def add(self, append: Append) -> None:
        """Log and apply an append, once its entry is full."""
        self._waiting.append(append)
        if len(self._waiting) == self._entry_events:
            self._flush()

    def _flush(self) -> None:
        streams, versions, types, datas, metadatas = map(list, zip(*self._waiting, strict=True))
        position, self._waiting = self._index.position(CONTEXT) + 1, []
        events = pack_events(Events(os.urandom(ID_BYTES * len(streams)), types, datas, metadatas))
        run = RecordBatch(self._session, position, position, 0, streams, versions, None, None)
        self._log(pack_run(run, events), CONTEXT, position=position, count=len(streams), has_tags=1 in versions)

    def _log(self, body: bytes, context: int, *, position: int, count: int, has_tags: bool) -> None:
        last = self._last
        timestamp = max(time.time_ns() // 1000 << COUNTER_BITS, last.last_timestamp + 1)
        self._last = build_entry(
            last.term, last.index + 1, timestamp, last.digest, body, context,
            position=position, count=count, has_tags=has_tags,
        )  # fmt: skip
        self._store.append_entries(self._partition, [self._last])
        self._index.apply(self._last)

    def checkpoint(self) -> None:
        """Write a segment."""
        store, index = self._store, self._index
        if self._waiting:
            self._flush()
        index.begin_checkpoint()
        while not index.write_checkpoint(CHECKPOINT_ROWS):
            store.engine.commit_without_journal()
        state = store.known_state(self._partition)
        store.put_replica_state(self._partition, replace(state, applied=index.checkpointed))
        store.engine.commit_without_journal()


def write_events(store: NodeStore, events: int, entry_events: int) -> Filled:
    """Write at least so many events, with `entry_events` in each entry."""
    writers = {number: _Writer(store, number, entry_events) for number in range(1, PARTITIONS + 1)}
    for marked in MARKED:
        data = json.dumps({"customer_id": marked, "shipping_address": {"name": address(marked)}}).encode()
        metadata = join_tags([f"customer:{marked}"], msgpack.packb({}))
        writers[partition_of(marked)].add(Append(marked, 1, "OrderPlaced", data, metadata))
    ticks = written = version_sum = segments = 0
    for appends in ticks_of(events):
        for append in appends:
            writers[partition_of(append.stream)].add(append)
            written, version_sum = written + 1, version_sum + append.version
            if not written % COMMIT_EVENTS:
                store.engine.commit_without_journal()
        ticks += 1
        if written * MERGED_AT_ONCE >= events * (segments + 1):
            segments += 1
            for writer in writers.values():
                writer.checkpoint()
    return Filled(ticks, written, version_sum)


def fill(directory: Path, port_base: int, events: int, entry_events: int) -> Filled:
    """Create the data directories of three nodes that all have the events."""
    first, *others = bootstrap(directory, port_base, "")
    with closing(LmdbEngine.open(first)) as engine:
        filled = write_events(NodeStore(engine), events, entry_events)
    for other in others:
        copy_database(first, other)
    return filled
