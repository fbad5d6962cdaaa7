"""A read costs what it returns: on a cold store, it fetches no more for a stream that is in many segments."""

from types import SimpleNamespace

import pytest
from node_cores.eviction import READ_S, Eviction

from rewind_cluster import feature_levels
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import pack_watermark
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.fast import PAIRS
from rewind_cluster.queries import MatchRow
from rewind_cluster.records import NO_SESSION, RecordBatch, pack_run
from rewind_cluster.repetitions import fingerprints
from rewind_cluster.tags import join_tags
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.deletion.expiry import watermark_up_to
from rewind_node.partition.reads import chunks, range_reader
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import Part, StoredRuns, StreamReader
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

MUCH = 1 << 20
EVENT = Events(b"i" * 16, ["T"], [b"data"], [join_tags(["a"], b"\x80")])


class ColdStore:
    """A store with one stream, whose tagged events are spread evenly over some segments. No row of it is cached."""

    def __init__(self, segments, each, expired):
        self.store, self.head = NodeStore(MemoryEngine()), segments * each
        self.store.raise_format(feature_levels.COMPACT_ROWS - 1)
        self.store.create_partition(1)
        self.index = EventIndex(1, self.store, 0)
        for version in range(1, self.head + 1):
            run = pack_run(RecordBatch(NO_SESSION, 1, 1, 0, ["s"], [version], None, None), pack_events(EVENT))
            self._log(run, context=1, first_position=version, event_count=1, has_tags=True)
            if version % each == 0:
                self.index.begin_checkpoint()
                assert self.index.write_checkpoint(MUCH)
        if expired:
            self._log(pack_watermark(watermark_up_to(self.index, self.store, 1, expired)))
        self._clock = SimpleNamespace(now_us=0)
        self._eviction = Eviction(SimpleNamespace(cluster=self._clock, engine=self.store.engine))
        self._eviction.faults = 1  # This opens the gate.
        self.store.engine.cache.enable()

    def _log(self, body, **header):
        index = self.index.applied + 1
        entry = Entry.build(
            RECORDS, term=1, index=index, timestamp=index, previous_digest=NO_DIGEST, body=body, **header
        )
        self.store.append_entries(1, [entry])
        self.index.apply(entry)

    def disk_reads(self, read):
        """Attempt a read until it succeeds, and return how many rows it has requested or has blocked on."""
        cache = self.store.engine.cache
        while cache.attempt(self, read, self) is WAITING:
            self._clock.now_us += READ_S * 1e6
            cache.poll()
        return self._eviction.requests + self._eviction.faults - 1

    def read(self, after, count_max, wanted, reverse=False):
        chunk, _ = self.packed_chunk(self.store, self.index, 1, "s", after, count_max, MUCH, reverse)
        assert [part.first_version for part in chunk.appends] == wanted

    def read_by_tag(self, after, reverse=False):
        selection, limits = Selection.check(None, "", [MatchRow((), ("a",))]), Limits(2, MUCH, MUCH)
        assert RangeReader(self.store).read(self.index, 1, after, selection, limits, reverse=reverse).events == 2

    def repeat_append(self, expected):
        part = Part("s", expected, fingerprints(EVENT, frozenset()))
        assert StreamReader(self.store, self.index).earlier_answer(1, [part], StoredRuns())[1] == [expected + 1]


READS = {
    "the last two events": lambda cold: cold.read(cold.head - 2, MUCH, [cold.head - 1, cold.head]),
    "the last two in reverse": lambda cold: cold.read(None, 2, [cold.head, cold.head - 1], reverse=True),
    "two near the beginning": lambda cold: cold.read(1, 2, [2, 3]),
    "the same in reverse": lambda cold: cold.read(3, 2, [3, 2], reverse=True),
    "the version": lambda cold: cold.index.head(1, "s"),
    "the ID of the last event": lambda cold: cold.repeat_append(cold.head - 1),
    "the ID of an early event": lambda cold: cold.repeat_append(1),
    "the last two by tag": lambda cold: cold.read_by_tag(cold.head - 2),
    "the last two by tag in reverse": lambda cold: cold.read_by_tag(cold.head, reverse=True),
    "two early ones by tag": lambda cold: cold.read_by_tag(1),
    "two early ones by tag in reverse": lambda cold: cold.read_by_tag(3, reverse=True),
}


@pytest.mark.parametrize("expired", [0, 1], ids=["whole", "under retention"])
@pytest.mark.parametrize("each", [2, 5], ids="{} in each".format)
@pytest.mark.parametrize("name", READS)
def test_twenty_segments_take_about_as_many_disk_reads_as_two(monkeypatch, name, each, expired):
    monkeypatch.setattr(range_reader, "SCAN_POSITIONS_PER_NAME", 0)

    for packed_chunk in (chunks.packed_chunk, PAIRS["packed_chunk"].reference):
        monkeypatch.setattr(ColdStore, "packed_chunk", staticmethod(packed_chunk), raising=False)
        few, many = (ColdStore(segments, each, expired).disk_reads(READS[name]) for segments in (2, 20))

        assert many <= few + 2, (few, many)
