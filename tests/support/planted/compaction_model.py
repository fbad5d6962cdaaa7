"""A seeded model of one partition whose replicas compact at their own pace, and are fed and repaired from each other.

Logs, stores, indexes, compaction and repair are the product's. Elections are left out: every entry is committed, and
any replica may feed any other. That gives more mixtures of compacted and original entries than a cluster would in
hours. A complete replica must always serve what the uncompacted log gives at its index.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from histories.uncompacted import RecordingStore, UncompactedLogs
from msgspec.structs import replace

from rewind_cluster.columns import Events, pack_events, unpack_events
from rewind_cluster.deletion.records import Deletion, LowWatermark, pack_deletion, pack_watermark
from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.feature_levels import DELETION
from rewind_cluster.group_records import Delete, Reset, pack_operation
from rewind_cluster.protocol.ranges import unpack_rows
from rewind_cluster.raft.acceptance import accept
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import Member, Membership, MembershipHistory
from rewind_cluster.raft.messages import Append, ReplicaId
from rewind_cluster.records import Marking, RecordBatch, RecordKind, pack_record, pack_run, pack_session
from rewind_node.partition.applied import sessions, snapshots
from rewind_node.partition.applied.applying import CHECKPOINT_ROWS, EventIndex
from rewind_node.partition.applied.snapshots import pack_snapshot
from rewind_node.partition.deletion import compaction
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import StreamReader
from rewind_node.partition.repair import Repair, RepairPhase
from rewind_node.storage.base import layout
from rewind_node.storage.base.disk_reserve import UNLIMITED, DiskSpace
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.index import merge_scheduler
from rewind_node.storage.log.compaction_progress import PassId, put_progress, read_progress
from rewind_node.storage.log.store import NodeStore, ReplicaState

PARTITION = 1
CONTEXTS = (1, 2)  # Only the first has retention.
STREAMS = "abcd"
MEMBERS = Membership({ReplicaId(1): Member("n1", voter=True)})
NO_LIMITS = Limits(1 << 30, 1 << 30, 1 << 40)
SMALL_LIMITS = (
    (snapshots, "PART_BYTES", 150),
    (sessions, "SESSIONS_MAX", 3),
    (merge_scheduler, "MERGED_AT_ONCE", 2),
    (merge_scheduler, "SEGMENT_ROWS_MAX", 40),
    (compaction, "PROGRESS_BYTES", 1000),
    (compaction, "SLICE_BYTES", 3 * compaction.ENTRY_COST_BYTES),
    (compaction, "ROWS_AT_ONCE", 2),
    (compaction, "DELETIONS_MAX", 3),
    (compaction, "TARGETS_MAX", 3),
    (compaction, "NEARBY_ENTRIES", 2),
)


@contextmanager
def small_limits() -> Iterator[None]:
    """Make snapshots take several entries, and compactions many slices."""
    with ExitStack() as stack:
        for module, name, value in SMALL_LIMITS:
            stack.enter_context(patch.object(module, name, value))
        yield


class Author:
    """The writer of the uncompacted log. `entries[0]` has index 1."""

    def __init__(self, random: Random) -> None:
        self.entries: list[Entry] = []
        self.store = NodeStore(MemoryEngine())
        self.store.create_partition(PARTITION)
        self.index = EventIndex(PARTITION, self.store, 0)
        self._random = random
        self._term = 1

    def log(self, body: bytes, context: int = 0, count: int = 0, kind: EntryKind = EntryKind.RECORDS) -> Entry:
        """Append an entry and apply it."""
        last = self.entries[-1] if self.entries else None
        entry = Entry.build(
            kind,
            term=self._term,
            index=len(self.entries) + 1,
            timestamp=last.last_timestamp + 3 if last else 1,
            previous_digest=last.digest if last else bytes(16),
            body=body,
            context=context,
            first_position=self.index.position(context) + 1 if count else 0,
            event_count=count,
        )
        self.entries.append(entry)
        self.store.append_entries(PARTITION, [entry])
        self.index.apply(entry)
        return entry

    def write(self) -> None:
        """Append one entry of any kind, or the parts of a snapshot."""
        actions = (self.events, self.snapshot, self.watermark, self._session, self._group, self._new_term)
        self._random.choices(actions, (12, 2, 2, 1.5, 1, 0.7))[0]()

    def snapshot(self) -> None:
        """Append a snapshot. Now and then its leader fails before the last part."""
        bodies = list(pack_snapshot(self.index.snapshot(), len(self.entries) + 1))
        is_torn = len(bodies) > 1 and self._random.random() < 0.15
        for body in bodies[: -1 if is_torn else None]:
            self.log(body)
        if is_torn:
            self._new_term()

    def watermark(self) -> None:
        """Expire the oldest few entries of the first context."""
        expired = self.index.deletions.watermark(1).index
        live = [entry for entry in self.entries[expired:] if entry.context == 1 and entry.event_count]
        if live:
            last = self._random.choice(live[: self._random.choice((2, 6, 100))])
            position = last.first_position + last.event_count - 1
            self.log(pack_watermark(LowWatermark(1, position, last.index, last.last_timestamp)))

    def _session(self) -> None:
        self.log(pack_session(f"client-{len(self.entries)}"))

    def _group(self) -> None:
        context, name = self._random.choice(CONTEXTS), self._random.choice("gh")
        reset = Reset(context, name, self.index.position(context))
        self.log(pack_operation(reset if self._random.random() < 0.7 else Delete(context, name, 0)))

    def _new_term(self) -> None:
        self._term += 1
        draw = self._random.random()
        if draw > 0.7:  # No no-op parts the terms, as where a version before 0.11.0 has compacted it.
            self._session()
            return
        self.log(b"", kind=EntryKind.NOOP)
        if draw < 0.3:
            self.log(MEMBERS.pack(), kind=EntryKind.MEMBERSHIP)

    def events(self) -> None:
        """Append an entry of a few runs, some of which are deletions, and perhaps a mark."""
        random, context = self._random, self._random.choice(CONTEXTS)
        heads = {stream: self.index.head(context, stream) for stream in STREAMS}
        body, count = b"", 0
        for number in range(random.randint(1, 3)):
            streams = random.choices(STREAMS, k=random.randint(1, 3))
            is_deletion = heads[streams[0]] and random.random() < 0.2
            counts = [1] if is_deletion else [random.randint(1, 3) for _ in streams]
            streams, versions = streams[: len(counts)], []
            for stream, length in zip(streams, counts, strict=True):
                versions.append(heads[stream] + 1)
                heads[stream] += length
            session = random.choice([0, *(each for each, _ in self.index.sessions.items())])
            sequence = 10 * len(self.entries) + 3 * number + 1
            run = RecordBatch(session, sequence, max(1, sequence - 60), count, streams, versions, counts, None)
            body += pack_run(run, self._pack_events(sum(counts)))
            body += pack_deletion(self._deletion(streams[0], versions[0])) if is_deletion else b""
            count += sum(counts)
        if random.random() < 0.3:
            body += pack_record(RecordKind.MARK, Marking(0, 0, 0, {random.choice("mn"): len(self.entries) + 1}))
        self.log(body, context, count)

    def _pack_events(self, count: int) -> bytes:
        random = self._random
        datas = [random.randbytes(random.choice((0, 8, 8, 8, 3000))) for _ in range(count)]
        metadatas = [random.choice((None, None, b"\x81\xa1k\x01")) for _ in range(count)]
        return pack_events(Events(random.randbytes(16 * count), ["T"] * count, datas, metadatas))

    def _deletion(self, stream: str, version: int) -> Deletion:
        some = self._random.randint(1, version - 1)
        return self._random.choice(
            (
                Deletion(stream, version, version, is_whole=True),
                Deletion(stream, version, some + 1),
                Deletion(stream, version, 1, ((some, some),)),
                Deletion(stream, version, 1, ((some, version - 1),)),
            )
        )


class View(NamedTuple):
    """All that a replica serves."""

    state: Any
    streams: dict[tuple[int, str], Any]
    ranges: dict[tuple[int, bool], Any]


def view(store: NodeStore, index: EventIndex, reader: RangeReader) -> View:
    """Return what readers get from a replica, event by event, in both directions."""
    streams, ranges = {}, {}
    for context in CONTEXTS:
        for stream in STREAMS:
            chunk = StreamReader(store, index).chunk(context, stream, None, 1 << 30, 1 << 30, reverse=False)
            events = [each for row in chunk.appends for each in _events(row.events, row.first_version, row.position)]
            streams[context, stream] = chunk.version, chunk.first_version, events
        for reverse in (False, True):
            start = index.position(context) if reverse else index.deletions.watermark(context).position
            found = reader.read(index, context, start, Selection(), NO_LIMITS, reverse=reverse)
            rows = unpack_rows(found.frame(), 1, index.position(context))
            events = sorted(each for row in rows for each in _events(row.events, row.position, row.timestamp))
            ranges[context, reverse] = found.through, found.deleted, events
    return View(list(pack_snapshot(index.snapshot(), 0)), streams, ranges)


def _events(packed: bytes, *firsts: int) -> Iterator[tuple[Any, ...]]:
    events = unpack_events(packed)
    for offset in range(events.event_count):
        yield *(first + offset for first in firsts), *events.slice(offset, offset + 1)


class ModelReplica:
    """A replica without Raft's elections."""

    def __init__(self, author: Author, logs: UncompactedLogs) -> None:
        self._author = author
        self._logs = logs
        self.store = RecordingStore(MemoryEngine(), logs)
        self.store.raise_format(DELETION)
        self.store.create_partition(PARTITION)
        self.store.put_replica_state(PARTITION, ReplicaState(1, 0, 0, 0, MEMBERS.pack(), 0, b"", 0))
        self.store.commit()
        self._reader = RangeReader(self.store)  # As in a node, its cache outlives compactions and repairs.
        self._load()

    def _load(self) -> None:
        state = self.store.known_state(PARTITION)
        self.log = RaftLog(self.store.log_store(PARTITION))
        self.index = EventIndex(PARTITION, self.store, state.applied)
        self.compacted = self.index.streams.segments.compacted = state.compacted
        self.compaction: Compaction | None = None
        self._reference = EventIndex(PARTITION, self._author.store, 0)

    def crash(self) -> None:
        """Lose what was not committed, and start again."""
        self.store.engine.crash()
        self._load()

    def receive(self, source: RaftLog, count: int) -> None:
        """Get up to `count` indexes of another log, from a little before this one's end."""
        first = max(1, self.log.last_index + 1 - count % 3)
        if first <= source.last_index:
            entries = source.slice(first, min(source.last_index, first + count), 1 << 20)
            append = Append(entries[-1].term, first - 1, source.term_at(first - 1), 0, tuple(entries))
            accept(self.log, MembershipHistory(MEMBERS, 0), append, full=False)
            self.store.append_entries(PARTITION, self.log.take_unwritten())

    def apply(self, count: int) -> None:
        """Apply up to `count` entries."""
        for _ in range(count):
            if self.index.applied < self.log.last_index:
                self.index.apply(self.log.slice(self.index.applied + 1, self.index.applied + 1, 1)[0])

    def checkpoint(self) -> None:
        """Do one step: begin a checkpoint, or finish it. Then merge segments."""
        if self.index.checkpointing:
            self.index.write_checkpoint(CHECKPOINT_ROWS)
            self._put_state(applied=self.index.checkpointed)
        else:
            self.index.begin_checkpoint()
        self.index.merges.work(1000)

    def compact(self) -> None:
        """Do a slice of compaction, if one is possible."""
        pass_id = PassId("", PARTITION, 1, self.compacted)
        if self.compaction is None and compaction.can_begin_pass(self.index, self.compacted):
            self.store.engine.has_version_mark = True
            self.compaction = Compaction(self.store, self.index, self.compacted, read_progress(self.store, pass_id))
            self.log.evict_through(self.compaction.horizon)
        if self.compaction is None:
            return
        is_finished = self.compaction.work()
        put_progress(self.store, pass_id, self.compaction.resume_index)
        if is_finished:
            if not self.compaction.has_postponed:
                self.compacted = self.index.streams.segments.compacted = self.compaction.horizon
                self._put_state(compacted=self.compacted)
            self.compaction = None

    def _put_state(self, **changes: int) -> None:
        self.store.put_replica_state(PARTITION, replace(self.store.known_state(PARTITION), **changes))

    def repair(self, index: int, source: ModelReplica, count: int) -> None:
        """Corrupt an entry and repair it from another replica. If that one's entries are refused, nothing happens."""
        self.store.commit()
        key = layout.U64.pack(self.log.entry(index).index)
        self.store.engine.put(layout.log_table(PARTITION), [(key, b"corrupt")])
        repair = Repair(self.store, PARTITION, "corrupt")
        repair.work()
        if repair.wanted is not None and source.compacted < self.compacted:
            self._fetch(repair, source, count)
            if repair.wanted is not None:
                self.crash()
                return
        while repair.phase is not RepairPhase.DONE:
            assert not repair.unrepairable, repair.reason
            self._fetch(repair, source, count)
            repair.work()
        self.store.commit()
        self._load()

    def _fetch(self, repair: Repair, source: ModelReplica, count: int) -> None:
        if (first := repair.wanted) is not None:
            entries = source.log.slice(first, min(source.log.last_index, first + count), 1 << 20)
            repair.received(first, [entry.data for entry in entries], source.compacted)

    def check(self) -> None:
        """Assert that the log is a valid compaction, and that a complete replica serves what it should."""
        assert not list(self._logs.check_log(self.store, PARTITION, self.compacted))
        assert self.index.snapshots.row.verified == self.index.snapshots.last
        if self.index.snapshots.is_complete:
            for entry in self._author.entries[self._reference.applied : self.index.applied]:
                self._reference.apply(entry)
            expected = view(self._author.store, self._reference, RangeReader(self._author.store))
            assert view(self.store, self.index, self._reader) == expected


class Model:
    """One seeded run of three replicas. In `full_share` of the steps, a replica's disk is short of space."""

    def __init__(self, seed: int, full_share: float = 0) -> None:
        self._full_share = full_share
        self._random = Random(seed)
        self._logs = UncompactedLogs()
        self.author = Author(self._random)
        self.replicas = [ModelReplica(self.author, self._logs) for _ in range(3)]

    def run(self, steps: int = 120) -> None:
        """Run, then let all replicas catch up and compact. Raises `AssertionError` or a `ClusterError` on a bug."""
        with small_limits():
            paces = [1.0] * len(self.replicas)
            for step in range(steps):
                if step % 25 == 0:
                    paces = [1.0, *(self._random.choice((0.02, 0.3, 1)) for _ in self.replicas[1:])]
                    self._random.shuffle(paces)
                self._step(self._random.choices(range(len(self.replicas)), paces)[0])
            self._finish()

    def _step(self, number: int) -> None:
        random, replica = self._random, self.replicas[number]
        others = [other for other in self.replicas if other is not replica]
        if self._full_share:
            replica.store.space = DiskSpace(0, 8 << 20) if random.random() < self._full_share else UNLIMITED
        if random.random() < 0.6:
            self.author.write()
        self._logs.record(self.author.entries[-20:])
        ahead = [other.log for other in others if other.log.last_index > replica.log.last_index]
        replica.receive(random.choice(ahead) if ahead else self._original(), random.randint(0, 8))
        replica.apply(random.randint(0, 12))
        if random.random() < 0.5:
            replica.checkpoint()
        for _ in range(random.randint(0, 8)):
            replica.compact()
        if random.random() < 0.7:
            replica.store.commit()
        draw, sources = random.random(), [each for each in others if each.log.last_index >= replica.log.last_index]
        if draw < 0.05:
            replica.crash()
        elif draw < 0.12 and sources and replica.log.last_index:
            replica.repair(random.randint(1, replica.log.last_index), random.choice(sources), random.randint(0, 9))
        elif draw < 0.14:
            replica = self.replicas[number] = ModelReplica(self.author, self._logs)
        if draw < 0.2:
            replica.check()

    def _original(self) -> RaftLog:
        return RaftLog(self.author.store.log_store(PARTITION))

    def _finish(self) -> None:
        while self.author.index.snapshots.last < len(self.author.entries):
            self.author.snapshot()
        self._logs.record(self.author.entries)
        for replica in self.replicas:
            replica.store.space = UNLIMITED
            while replica.compacted < len(self.author.entries):
                replica.receive(self._original(), 99)
                replica.apply(100)
                replica.checkpoint()
                replica.compact()
            replica.check()
