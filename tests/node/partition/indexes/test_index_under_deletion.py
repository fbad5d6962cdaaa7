"""The indexes and readers under deletions and retention, with checkpoints, merges and restarts, against a model."""

from copy import copy
from random import Random

import pytest
from histories.deletion_model import View, visible
from long_runs import scaled
from planted.plant import Change, Plant, planted

from rewind.core.base.rows import Filter, accept_chunk, accept_rows
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import pack_deletion, pack_watermark
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import pack_chunk
from rewind_cluster.records import NO_SESSION, RecordBatch, pack_run
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.deletion.expiry import watermark_up_to
from rewind_node.partition.indexes import deletion_table
from rewind_node.partition.indexes.deletion_table import DeletionTable
from rewind_node.partition.indexes.stream_cache import CachedStream, StreamCache
from rewind_node.partition.indexes.stream_index import StreamIndex
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import StreamReader
from rewind_node.storage.base import layout
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.index import merge_scheduler, stream_blocks
from rewind_node.storage.index.segment_tree import StreamSegments
from rewind_node.storage.index.stream_blocks import StreamFilter
from rewind_node.storage.log.store import NodeStore

STREAMS = "abcde"
CONTEXTS = (1, 2)  # Only the first has retention.
LARGE = 1 << 20


class Partition:
    """One replica's log and applied state, and the model of each context."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.store = NodeStore(MemoryEngine())
        self.store.create_partition(1)
        self.cache_bytes_max = 3000 if seed % 2 else LARGE
        self.index = EventIndex(1, self.store, 0, cache=StreamCache(self.cache_bytes_max))
        self.ranges = RangeReader(self.store)
        self.log: list[Entry] = []
        self.views = dict.fromkeys(CONTEXTS, View())

    def _log(self, body: bytes, context: int = 0, count: int = 0) -> None:
        index, position = len(self.log) + 1, self.index.position(context) + 1 if count else 0
        header = {"context": context, "first_position": position, "event_count": count, "timestamp": 100 * index}
        entry = Entry.build(RECORDS, term=1, index=index, previous_digest=NO_DIGEST, body=body, **header)
        self.log.append(entry)
        self.store.append_entries(1, [entry])
        self.index.apply(entry)
        self.views = {number: view.after(entry, number) for number, view in self.views.items()}

    def append(self, context: int, counts: dict[str, int], deletion: DeletionRequest | None = None) -> None:
        total, versions = sum(counts.values()), [self.views[context].version(stream) + 1 for stream in counts]
        events = Events(b"i" * 16 * total, ["T"] * total, [self.random.randbytes(4) for _ in range(total)], None)
        run = RecordBatch(NO_SESSION, 1, 1, 0, list(counts), versions, list(counts.values()), None)
        record = pack_deletion(deletion.record(run.streams[0], versions[0])) if deletion else b""
        self._log(pack_run(run, pack_events(events)) + record, context, total)

    def delete(self, context: int, stream: str) -> None:
        if version := self.views[context].version(stream):
            chosen = self.random.randint(1, version)
            requests = [(Tombstone.DELETED,), (Tombstone.TRUNCATED, chosen + 1), (Tombstone.ERASED, 1, [chosen])]
            self.append(context, {stream: 1}, DeletionRequest(*self.random.choice(requests)))

    def expire(self, kept: int) -> None:
        if watermark := watermark_up_to(self.index, self.store, 1, self.index.position(1) - kept):
            self._log(pack_watermark(watermark))

    def checkpoint(self) -> None:
        self.index.begin_checkpoint()
        self.index.write_checkpoint(LARGE)
        self.index.merges.work(LARGE)

    def restart(self) -> None:
        self.index = EventIndex(1, self.store, self.index.checkpointed, cache=StreamCache(self.cache_bytes_max))
        for entry in self.log[self.index.applied :]:
            self.index.apply(entry)

    def step(self) -> None:
        random = self.random
        context, streams = random.choice(CONTEXTS), random.sample(STREAMS, random.randint(1, 2))
        actions = [
            lambda: self.append(context, {stream: random.randint(1, 3) for stream in streams}),
            lambda: self.delete(context, streams[0]),
            lambda: self.expire(random.choice((0, 3, 10, 60))),
            self.index.begin_checkpoint,
            lambda: self.index.write_checkpoint(random.choice((1, LARGE, LARGE))),
            lambda: self.index.merges.work(random.choice((10, LARGE))),
            self.restart,
        ]
        random.choices(actions, (30, 10, 3, 25, 25, 6, 2))[0]()

    def check_searches(self, context: int, stream: str) -> None:
        """Compare the searches for a version with a walk through all segments."""
        streams, head = self.index.streams, self.views[context].version(stream)
        rows = list(streams.rows(context, stream, 0, reverse=False))
        for version in range(1, head + 2):
            later = [row for row in rows if row.last_version > version]
            earlier = [row for row in reversed(rows) if row.first_version <= version]
            hint = self.random.choice((0, head))
            assert list(streams.rows(context, stream, version, reverse=False, head=hint)) == later
            assert list(streams.rows(context, stream, version, reverse=True, head=hint)) == earlier
            assert streams.first_version(context, stream, version, head) == max(
                version, rows[0].first_version if rows else 0
            )

    def check(self, context: int) -> None:
        view, index, reader = self.views[context], self.index, StreamReader(self.store, self.index)
        uncached = StreamReader(self.store, copy(index))
        uncached._index.cache = StreamCache(bytes_max=0)
        for stream in STREAMS:
            read = context, stream, self.random.randint(0, view.version(stream)), self.random.choice((4, LARGE)), LARGE
            found, wanted = (each.chunk(*read, reverse=False)._replace(opened_bytes=0) for each in (reader, uncached))
            assert found == wanted
        self.check_searches(context, self.random.choice(STREAMS))
        for reverse in (False, True):
            order = slice(None, None, -1 if reverse else 1)
            for stream in STREAMS:
                chunk = reader.chunk(context, stream, None, LARGE, LARGE, reverse=reverse)
                left = view.stream(stream)
                assert visible(accept_chunk(1, stream, [pack_chunk(chunk.appends)], reverse=reverse)) == left[order]
                assert (chunk.version, chunk.first_version) == (view.version(stream), left[0].version if left else 1)
            after = index.position(context) if reverse else view.expired
            found = self.ranges.read(index, context, after, Selection(), Limits(*[LARGE << 10] * 3), reverse=reverse)
            frames = [found.frame()]
            rows = accept_rows(1, frames, after, found.through, Filter(), reverse=reverse, deleted=found.deleted)
            assert visible(rows.events()) == list(view.events)[order]
        assert index.streams.without_deleted(context, index.streams.names(context, "", None, LARGE)) == view.names()


def run_randomly(seed: int) -> None:
    partition = Partition(seed)
    for number in range(400):
        partition.step()
        if number % 10 == 0:
            for context in CONTEXTS:
                partition.check(context)


@pytest.mark.parametrize("seed", range(scaled(6)))
def test_readers_see_what_the_model_has(seed: int, monkeypatch) -> None:
    if seed % 3 == 2:  # Segments are many, and their filters rule out no stream.
        monkeypatch.setattr(merge_scheduler, "MERGED_AT_ONCE", 20)
        monkeypatch.setattr(StreamFilter, "add", lambda each, _: each.words.__setitem__(0, layout.U64_MAX))
        monkeypatch.setattr(stream_blocks, "FILTER_BITS_PER_ROW", 0)

    run_randomly(seed)


MUTATIONS = {
    "deleted events stay cached": Change(
        EventIndex._apply_deletion, "- self.cache.drop((self.partition, entry.context, deletion.stream))\n+ pass"
    ),
    "expired events stay cached": Change(
        EventIndex._apply_watermark, "- self.cache.drop_expired(self.partition, context, watermark.position)\n+ pass"
    ),
    "cached rows are served from their first": Change(
        CachedStream.rows_after,
        "- return rows[bisect_right(rows, version + 1, key=_first_version) - 1 :]\n+ return rows",
    ),
    "a deletion acts on the stream's successor": Change(
        DeletionTable.look_up,
        """
        - return None if row and watermark and row.index <= watermark.index else row
        + return row
        """,
    ),
    "a deletion acts on another context": Change(
        DeletionTable._find,
        """
        - row = self._fresh.get((context, stream)) or self._frozen.get((context, stream))
        + row = self._fresh.get((3 - context, stream)) or self._fresh.get((context, stream)) or self._frozen.get((context, stream))
        """,  # noqa: E501
    ),
    "a deletion spares the entries before it": Change(
        DeletionTable.last_to_hide,
        """
        - return index if index > compacted else self._last_of_events.get(context, 0)
        + return self.watermark(context).index + 1
        """,
    ),
    "watermarks are not checkpointed": Change(
        DeletionTable.write,
        """
        - rows |= {self._key(context): watermark for context, watermark in self._frozen_watermarks.items()}
        + pass
        """,
    ),
    "a search ends at an expired stream of the same name": Change(
        StreamSegments._search,
        """
        - elif row.last_version < version or row.entry_index <= hints.expired_index:
        + elif row.last_version < version:
        """,
    ),
    "a merge drops truncated rows that are still in use": Change(
        StreamIndex._needed_items,
        """
        - if entry_index_of(row) > expired_index and last_version_of(row) >= compacted.get(stream, 1)
        + if entry_index_of(row) > expired_index and stream not in deletions
        """,
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_model_finds_a_planted_bug(name: str) -> None:
    with planted(Plant(name, "", "", 0, (), (MUTATIONS[name],))), pytest.raises((AssertionError, DamagedError)):
        list(map(run_randomly, range(6)))


@pytest.mark.parametrize("loaded_at_once", [1, 2, 1024])
def test_a_start_loads_the_deletions_across_batches_and_filters(monkeypatch, loaded_at_once: int) -> None:
    monkeypatch.setattr(deletion_table, "LOADED_AT_ONCE", loaded_at_once)
    monkeypatch.setattr(deletion_table, "FILTER_STREAMS_MIN", 3)
    partition = Partition(0)
    partition.append(1, {"expired": 1})
    partition.expire(0)
    for context in CONTEXTS:
        for stream in STREAMS:
            partition.append(context, {stream: 2})
            partition.append(context, {stream: 1}, DeletionRequest(Tombstone.DELETED))
    partition.checkpoint()
    applied = partition.index.deletions

    partition.restart()

    loaded = partition.index.deletions
    assert (loaded.watermarks, loaded.deleted_events) == (applied.watermarks, applied.deleted_events)
    for context in CONTEXTS:
        assert loaded.of_streams(context, STREAMS).keys() == set(STREAMS)
        assert loaded.revision(context) == applied.revision(context)
        assert loaded.last_to_hide(context, LARGE) == applied.last_to_hide(context, LARGE)


def test_the_index_keeps_a_steady_size_under_retention() -> None:
    partition, sizes = Partition(0), []
    for number in range(60):
        partition.append(1, {f"stream-{number}-{part}": 1 for part in range(5)})
        partition.delete(1, f"stream-{number}-0")
        partition.expire(kept=30)
        partition.checkpoint()
        sizes.append(sum(map(partition.store.engine.count, (layout.STREAMS, layout.SEGMENTS, layout.DELETIONS))))

    assert max(sizes[30:]) <= max(sizes[:30])
    partition.expire(kept=0)
    partition.checkpoint()
    assert partition.store.engine.count(layout.STREAMS) == 0


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_merge_drops_truncated_rows_only_after_compaction(is_compacted: bool) -> None:
    partition = Partition(0)
    partition.append(2, {"a": 2})
    partition.append(2, {"a": 1}, DeletionRequest(Tombstone.TRUNCATED, 3))
    partition.index.streams.segments.compacted = 2 if is_compacted else 1

    for _ in range(16):
        partition.append(2, dict.fromkeys("bcde", 1))
        partition.checkpoint()
    partition.restart()

    versions = [row.first_version for row in partition.index.streams.rows(2, "a", 0, reverse=False)]
    assert versions == ([3] if is_compacted else [1, 3])
    partition.check(2)
