"""Every read by query equals the filtered log, whatever has happened to the log and to its index."""

from collections import defaultdict
from random import Random

import msgpack
import pytest
from histories.deletion_model import View, visible
from long_runs import scaled

from rewind.core.base.rows import Filter, accept_rows
from rewind_cluster import feature_levels
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import pack_deletion, pack_watermark
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.fast import PAIRS
from rewind_cluster.queries import MatchRow
from rewind_cluster.records import NO_SESSION, RecordBatch, pack_run
from rewind_cluster.tags import join_tags
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.deletion.entry_compaction import merge_gaps, remove_events
from rewind_node.partition.deletion.expiry import watermark_up_to
from rewind_node.partition.indexes import tag_index
from rewind_node.partition.reads import range_reader
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

SEEDS = range(scaled(3))
STREAMS = [letter + digit for letter in "ab" for digit in "123456"]
TAGS = {"a": 30, "a:1": 10, "a:11": 3, "A": 3, "é": 2, "T": 1, "x" * 255: 1}  # The numbers are weights.
TYPES = {"T": 20, "Ü": 4, "a": 1}
MUCH = 1 << 40
UNLIMITED = Limits(MUCH, MUCH, MUCH)


class Partition:
    """One replica's log and applied state, and the model of context 1."""

    def __init__(self, seed=0):
        self.random = Random(seed)
        self.log = []
        self.view = View()
        self.labels = {}  # This has each event's type and tags, by position.
        self.timestamps = {}
        self.deletions = defaultdict(list)
        self.rebuild()

    def _log(self, body, offsets=(), length=0, *, has_tags=False):
        index, position = self.index.applied + 1, self.index.position(1) + 1
        header = {"term": 1, "index": index, "timestamp": 10_000 * index, "previous_digest": NO_DIGEST}
        place = {"context": 1, "first_position": position, "event_count": length} if length else {}
        entry = Entry.build(RECORDS, body=body, has_tags=has_tags, **header, **place)
        if len(offsets) < length:
            entry = entry.as_split(body, offsets)
        self.timestamps |= {position + offset: entry.timestamp + offset for offset in offsets}
        self.log.append(entry)
        self.store.append_entries(1, [entry])
        self.index.apply(entry)
        self.view = self.view.after(entry, 1)

    def append(self, runs, size=1, holes=0, record=b""):
        """Log an entry. `runs` has a list of (type, tags) for each stream. With `holes` it is a split entry."""
        body, labels = b"", []
        for stream, own in runs.items():
            run = RecordBatch(
                NO_SESSION, 1, 1, len(labels), [stream], [self.view.version(stream) + 1], [len(own)], None
            )
            metadatas = [self._metadata(tags) for _, tags in own]
            events = Events(b"i" * 16 * len(own), [kind for kind, _ in own], [b"d" * size] * len(own), metadatas)
            body += pack_run(run, pack_events(events))
            labels += own
        offsets = sorted(self.random.sample(range(len(labels) + holes), len(labels)))
        self.labels.update(zip([self.index.position(1) + 1 + each for each in offsets], labels, strict=True))
        self._log(body + record, offsets, len(labels) + holes, has_tags=any(tags for _, tags in labels))

    def _metadata(self, tags):
        if tags:
            return join_tags(tags, msgpack.packb(self.random.choice([{}, {}, {"a:1": "é"}])))
        return self.random.choice([None, msgpack.packb({"$tags": ["a", "é"]})])

    def append_at_random(self, tags_max=3):
        random = self.random

        def label():
            tags = random.choices(list(TAGS), TAGS.values(), k=random.randint(0, tags_max))
            return random.choices(list(TYPES), TYPES.values())[0], tags

        streams = random.sample(STREAMS, random.choice([1, 1, 2, 5]))
        runs = {stream: [label() for _ in range(random.choice([1, 1, 4]))] for stream in streams}
        self.append(runs, random.choice([1, 1, 1500, 6000]), random.choice([0, 0, 0, 3]))

    def delete(self):
        stream = self.random.choice(STREAMS)
        if version := self.view.version(stream):
            chosen = self.random.randint(1, version)
            kinds = (Tombstone.DELETED,), (Tombstone.TRUNCATED, chosen), (Tombstone.ERASED, 1, [chosen])
            request = DeletionRequest(*self.random.choice([*kinds, (Tombstone.ERASED,)]))
            deletion = request.record(stream, version + 1)
            self.append({stream: [(request.tombstone.value, [])]}, record=pack_deletion(deletion))
            self.deletions[stream].append((self.index.applied, deletion))

    def expire(self, kept):
        if watermark := watermark_up_to(self.index, self.store, 1, self.index.position(1) - kept):
            self._log(pack_watermark(watermark))

    def checkpoint(self):
        while self.index.checkpointed < self.index.applied:
            self.index.begin_checkpoint()
            self.index.write_checkpoint(MUCH)

    def compact(self):
        self.checkpoint()
        horizon, expired = self.index.applied + 1, self.index.deletions.watermark(1).index
        entries = [remove_events(each, self.deletions, horizon, {}) for each in self.log]
        self.log = merge_gaps(entries, [each.is_gap or each.index <= expired for each in entries], horizon)
        self.store.drop_rows_from(1, 1)
        self.store.append_entries(1, self.log)

    def restart(self, applied=None):
        self.index = EventIndex(1, self.store, self.index.checkpointed if applied is None else applied)
        self.ranges = RangeReader(self.store)
        for entry in self.log:
            if entry.index > self.index.applied:
                self.index.apply(entry)

    def rebuild(self):
        """Rebuild the index from the log, as a restore, a repair and a new replica do."""
        self.store = NodeStore(MemoryEngine())
        self.store.raise_format(feature_levels.COMPACT_ROWS - 1)
        self.store.create_partition(1)
        self.store.append_entries(1, self.log)
        self.restart(0)

    def step(self):
        random = self.random
        actions = {
            self.append_at_random: 50,
            self.delete: 4,
            lambda: self.expire(random.choice((0, 100, 200, 300))): 1,
            self.index.begin_checkpoint: 25,
            lambda: self.index.write_checkpoint(random.choice((1, MUCH, MUCH))): 25,
            lambda: self.index.merges.work(random.choice((10, MUCH))): 8,
            self.restart: 3,
            self.compact: 2,
            self.rebuild: 0.5,
        }
        random.choices(list(actions), actions.values())[0]()

    def read(self, query, after=0, prefix="", limits=UNLIMITED, *, reverse=False):
        """Return the events and the cost of all ranges from a position to the end."""
        selection, events, cost = Selection.check(None, prefix, query), [], 0
        while after != (0 if reverse else self.index.position(1)):
            found = self.ranges.read(self.index, 1, after, selection, limits, reverse=reverse)
            assert found.through < after if reverse else found.through > after
            wanted, frames = Filter(None, prefix, query), [found.frame()]
            events += accept_rows(1, frames, after, found.through, wanted, reverse=reverse).events()
            self._check_timestamp(found.through + reverse, found.last_timestamp)
            after, cost = found.through, cost + found.cost
        assert all(event.timestamp == self.timestamps[event.position] for event in events)
        return visible(events), cost

    def _check_timestamp(self, position, timestamp):
        """Assert that a range's last timestamp is in order with those of all remaining events."""
        for event in self.view.events:
            own = self.timestamps[event.position]
            assert event.position < position or own >= timestamp
            assert event.position > position or own <= timestamp

    def _matches(self, event, query):
        kind, tags = self.labels[event.position]
        left = set(tags) if event.data else set()
        return any((kind in row.types or not row.types) and left >= set(row.tags) for row in query)

    def check_a_query(self):
        choice, sample = self.random.choice, self.random.sample
        query = [
            MatchRow(sample([*TYPES, "$erased"], choice([0, 0, 1, 2])), sample([*TAGS, "no"], choice([0, 1, 1, 1, 2])))
            for _ in range(choice([1, 1, 1, 2, 7]))
        ]
        prefix, middle = choice(["", "", "a"]), self.random.randint(0, self.index.position(1))
        limits = Limits(choice([1, 9, MUCH]), choice([1, 9000, MUCH, MUCH]), choice([1, 100_000, MUCH, MUCH]))
        expected = [each for each in self.view.events if each.stream.startswith(prefix) and self._matches(each, query)]

        later, _ = self.read(query, middle, prefix, limits)
        earlier, _ = self.read(query, middle, prefix, limits, reverse=True)

        assert earlier[::-1] + later == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_every_query_equals_the_filtered_log(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(range_reader, "add_entries", PAIRS["add_entries"].reference)
    if seed % 3:  # Reads take many steps, and use the index up to the end.
        monkeypatch.setattr(tag_index, "STEP_ROWS", 1)
        monkeypatch.setattr(tag_index, "KEY_ROWS_MIN", seed % 3)
        monkeypatch.setattr(range_reader, "SCAN_POSITIONS_PER_NAME", 0)
    if seed % 5 == 4:  # Hashes collide.
        monkeypatch.setattr(tag_index, "xxh3_64_hexdigest", lambda tag: str(len(tag) % 3))
    partition = Partition(seed)
    for _ in range(8):
        partition.append_at_random(tags_max=0)

    for _ in range(100):
        for _ in range(3):
            partition.step()
        partition.check_a_query()

    assert set(partition.index.streams.names(1, "", None, MUCH)) <= set(STREAMS)


def test_a_context_without_tags_has_only_the_rows_of_its_streams():
    partition = Partition()

    for stream in STREAMS:
        partition.append({stream: [("T", [])]})

    assert (partition.index.streams.row_count, partition.index.tags.starts) == (len(STREAMS), {})


@pytest.mark.parametrize("size", [1, 5000])
@pytest.mark.parametrize("reverse", [False, True])
def test_a_read_follows_the_rarest_name_of_a_match(size, reverse):
    partition = Partition()
    for number in range(400):
        partition.append({"a1": [("Rare", ["all", "rare"]) if number == 200 else ("T", ["all"])]}, size)
    partition.checkpoint()
    partition.restart()
    _, scan_cost = partition.read([MatchRow((), ())])

    for match in (MatchRow(("Rare",), ()), MatchRow((), ("all", "rare")), MatchRow(("Rare",), ("all",))):
        (event,), cost = partition.read([match], 400 * reverse, reverse=reverse)

        assert event.position == 201
        assert cost < scan_cost / 4


def test_types_stay_indexed_when_the_first_tagged_event_has_expired_and_its_segment_is_merged():
    partition = Partition()
    partition.append({"a1": [("T", ["a"])]})
    for _ in range(20):
        partition.append({"a1": [("T", [])]})
        partition.checkpoint()
    partition.expire(20)

    partition.checkpoint()
    partition.index.merges.work(MUCH)
    partition.restart()

    assert partition.index.tags.starts == {1: 1}


@pytest.mark.parametrize("holes", [0, 1])
def test_a_partial_or_split_entry_that_has_the_first_tags_is_indexed(holes):
    partition = Partition()
    partition.append({"a1": [("T", ["a"])], "a2": [("T", [])] * 20}, holes=holes)
    if not holes:
        partition.log = [each.as_partial(bytes(each.body), 2) for each in partition.log]

    partition.rebuild()

    assert len(partition.read([MatchRow((), ("a",))])[0]) == 1
