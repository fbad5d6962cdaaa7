"""Random logs with their indexes, in which entries of every format, size and state of deletion alternate."""

import random

from rewind_cluster.columns import ID_BYTES, Events, pack_events
from rewind_cluster.deletion.records import Deletion, LowWatermark
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.feature_levels import COMPACT_ROWS, DELETION
from rewind_cluster.records import RUN, RecordBatch, iterate_body, pack_run, pack_session, unpack_run
from rewind_cluster.tags import join_tags
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.deletion.entry_compaction import merge_gaps, reduce_events, remove_events
from rewind_node.storage.base import layout
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, PositionRow

STREAMS = ["a-1", "bé", "a-" + "x" * 40, "a-truncated", "b-erased"]
SIZES = (0, 5, 300) * 9 + (5000, 20_000)
METADATAS = (
    None,
    None,
    None,
    b"\x81\xa5$tags\x91\xa1a",
    join_tags(["a"], b"\x80"),
    join_tags(["é", "a"], b"\x81\xa1k\x01"),
)


class StoredLog:
    """Partition 1 of a store, with the contexts 1 and 2. The later half of each index is in memory.

    Odd seeds have the index layout of data format 9 and compression, and even ones an earlier format.
    """

    def __init__(
        self,
        seed: int,
        length: int,
        sizes: tuple[int, ...] = SIZES,
        compacted: float = 0.5,
        splits: tuple[bool, ...] = (False, False, True),
    ) -> None:
        self.chance, self._sizes, self._splits = random.Random(seed), sizes, splits
        self.store = NodeStore(MemoryEngine())
        self.store.raise_format(COMPACT_ROWS if seed % 2 else DELETION)
        self.store.set_compression(is_on=seed % 2 == 1)
        self.store.create_partition(1)
        self.index = EventIndex(1, self.store, 0)
        self.originals = [self._index_new_entry(number) for number in range(1, length // 2)]
        self.checkpoint(length // 2 - 1)
        self.originals += [self._index_new_entry(number) for number in range(length // 2, length + 1)]
        deletions = self._delete(length)
        entries = [
            remove_events(each, deletions, length + 1, {key: own for key, own, _ in reduce_events(each, deletions)})
            if each.context == 1 and self.chance.random() < compacted
            else each
            for each in self.originals
        ]
        self.entries = merge_gaps(entries, [each.is_gap for each in entries], length + 1)
        self.store.append_entries(1, self.entries)

    def checkpoint(self, applied: int) -> None:
        """Store the index rows that are in memory."""
        self.index.positions.freeze()
        self.index.positions.write()
        self.index.streams.freeze()
        while not self.index.streams.write(applied):
            pass
        self.index.streams.finish_checkpoint(applied)

    def decompress(self) -> None:
        """Store all rows plainly."""
        for table in (layout.log_table(1), layout.PIECES):
            self.store.engine.put_stored(table, list(self.store.engine.scan(table, b"", b"\xff")))

    def expire(self, count: int) -> None:
        """Let the first entries of context 1 expire."""
        last = [each for each in self.originals if each.context == 1][count - 1]
        position = last.first_position + last.event_count - 1
        watermark = LowWatermark(context=1, position=position, index=last.index, timestamp=last.last_timestamp)
        self.index.deletions.apply_watermark(watermark)

    def _delete(self, index: int) -> dict[str, list[tuple[int, Deletion]]]:
        truncated, erased = (self.index.head(1, stream) for stream in STREAMS[-2:])
        reduced = self.index.head(1, "bé")
        deletions = [
            Deletion("a-truncated", truncated, 1 + truncated * 2 // 3, (), False),
            Deletion("b-erased", erased, 1, ((1, 1 + erased // 2),), False),
            Deletion("bé", reduced, 0, ((1, 1 + reduced // 2),), False, ("$id", "$metadata.k", "name")),
        ]
        for deletion in deletions:
            self.index.deletions.apply(1, index, deletion, lambda version: version)
        return {each.stream: [(index, each)] for each in deletions}

    def _index_new_entry(self, index: int) -> Entry:
        choice = self.chance.choice
        context, is_split = choice([1, 1, 1, 2]), choice(self._splits)
        holes = [0, 0, 1, 2] if is_split else [0]
        heads = {stream: self.index.head(context, stream) for stream in STREAMS}
        body, offsets, count = choice([b"", b"", b"", pack_session("c")]), [], 0
        for _ in range(choice([0, 1, 1, 2] if is_split else [1, 1, 1, 3])):
            streams = self.chance.choices(STREAMS, k=choice([1, 1, 1, 3]))
            counts, versions, start = [choice([1, 1, 1, 3]) for _ in streams], [], len(offsets)
            for stream, length in zip(streams, counts, strict=True):
                versions.append(heads[stream] + 1)
                heads[stream] += length
                count += choice(holes) + length
                offsets += range(count - length, count)
            columns = streams, versions, counts if max(counts) > 1 else None, choice([None, [len(streams)]])
            body += pack_run(RecordBatch(1, index, 1, start, *columns), self._events(sum(counts)))
        row = PositionRow(self.index.position(context) + 1, max(1, count + choice(holes)), index)
        self.index.positions.add(context, row)
        for record in iterate_body(body):
            if record.kind == RUN:
                self.index.streams.add(context, unpack_run(record.payload), index, record.offset, record.length)
        place = {"index": index, "context": context, "first_position": row.first_position, "event_count": row.count}
        entry = Entry.build(RECORDS, term=1, timestamp=50 * index**7, previous_digest=NO_DIGEST, body=body, **place)
        entry = entry.as_split(body, offsets) if is_split else entry
        self.index.tags.add(entry)
        return entry

    def _events(self, count: int) -> bytes:
        chance = self.chance
        datas = [
            chance.randbytes(size)[: max(5, size // 4)].ljust(size) for size in chance.choices(self._sizes, k=count)
        ]
        metadatas = chance.choices(METADATAS, k=count)
        ids, types = chance.randbytes(ID_BYTES * count), chance.choices("TÜ", k=count)
        return pack_events(Events(ids, types, datas, metadatas if any(metadatas) else None))
