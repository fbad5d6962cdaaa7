"""The store of a node that has run for long, written directly: many terms, many index rows, and scattered pages.

It is good for starts only. The entries' bodies and the index's blocks are filler, and all of them count as applied.
"""

from collections.abc import Iterator
from contextlib import closing
from itertools import zip_longest
from pathlib import Path
from resource import RUSAGE_THREAD, getrusage

from msgspec.structs import replace
from node_cores.cluster import Cluster

from node_storage.corruption import on_disk
from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.names import CONTROL
from rewind_node.storage.base import layout
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.index.merge_scheduler import MERGED_AT_ONCE
from rewind_node.storage.index.segment_catalogue import Catalogue
from rewind_node.storage.index.segments import Segment
from rewind_node.storage.index.stream_blocks import StreamFilter
from rewind_node.storage.log.store import NodeStore

CONTEXT = 1
CHECKPOINT_ROWS = 16 * 1024  # the rows of the smallest segments
BLOCK_ROWS = 100
STEPS = 1000  # The tables grow side by side in so many steps, each with a commit.


class AgedNode:
    """The only node of a cluster. Each log has `entries` more, in `terms` terms, and each index has `rows` rows."""

    def __init__(self, path: Path, *, partitions: int, entries: int, terms: int, rows: int, body_bytes: int) -> None:
        self.host = Cluster(1, partitions, factor=1).start().hosts[0]
        self.host.crash()
        with closing(on_disk(self.host.engine, path)) as engine:
            store = NodeStore(engine)
            writers = [_write_log(store, CONTROL, terms, terms, b"")]
            for partition in range(1, partitions + 1):
                applied = store.last_index(partition) + entries
                writers += [_write_log(store, partition, entries, terms, bytes(body_bytes))]
                writers += [_write_index(store, partition, rows, applied)]
            for _ in zip_longest(*writers):
                store.commit()
            store.commit()

    def start(self, path: Path) -> int:
        """Load the node from a folder and stop it. Return how often the load has waited for the disk."""
        with closing(LmdbEngine.open(path)) as self.host.engine:
            before = getrusage(RUSAGE_THREAD).ru_nvcsw
            self.host.start()
            waits = getrusage(RUSAGE_THREAD).ru_nvcsw - before
            assert not self.host.state.repairs
            self.host.engine.commit()
            return waits


def _write_log(store: NodeStore, partition: int, count: int, terms: int, body: bytes) -> Iterator[None]:
    """Continue a log and its last term, and pause after each step."""
    first = last = Entry.decode(store.entry(partition, store.last_index(partition)))
    for step in range(STEPS):
        entries = []
        for number in range(count * step // STEPS, count * (step + 1) // STEPS):
            term = first.term + number * terms // count
            last = Entry.build(EntryKind.NOOP, term, last.index + 1, last.last_timestamp + 1, last.digest, body)
            entries.append(last)
        store.append_entries(partition, entries)
        yield
    store.put_replica_state(partition, replace(store.known_state(partition), term=last.term, applied=last.index))


def _write_index(store: NodeStore, partition: int, rows: int, applied: int) -> Iterator[None]:
    """Write the segments that merges leave of so many rows, and pause after each step."""
    catalogue, segments = Catalogue(partition, store.engine, store.known_state(partition).applied), []
    written = steps = 0
    for size in _segment_sizes(rows):
        segment = Segment(catalogue.new_key(CONTEXT, ()), size, applied, StreamFilter.empty(size))
        segments.append((CONTEXT, segment))
        pieces = list(segment.filter.pack(segment.key))
        blocks = range(0, size // len(pieces), BLOCK_ROWS)
        for piece in pieces:
            store.engine.put(layout.FILTERS, [piece])
            store.engine.put(layout.STREAMS, [(piece[0] + each.to_bytes(4), bytes(4000)) for each in blocks])
            written += size // len(pieces)
            while steps < written * STEPS // rows:
                steps += 1
                yield
    catalogue.add(segments, applied)


def _segment_sizes(rows: int) -> list[int]:
    sizes, size, left = [], CHECKPOINT_ROWS, rows // CHECKPOINT_ROWS
    while left:
        left, count = divmod(left, MERGED_AT_ONCE)
        sizes += [size] * count
        size *= MERGED_AT_ONCE
    return sizes[::-1]
