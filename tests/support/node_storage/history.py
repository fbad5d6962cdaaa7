"""A cluster's logs, built entry by entry, and backups of them."""

import random
from collections import Counter

from simulator.disasters.memory_repository import MemoryRepository

from rewind_cluster.backups.names import FileName, new_chain
from rewind_cluster.backups.writer import ChainWriter
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.control_records import KINDS
from rewind_cluster.deletion.records import Deletion, pack_deletion
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry, EntryKind
from rewind_cluster.lineage import Ancestor, ForkPoint, Lineage
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.records import NO_SESSION, RecordBatch, RecordKind, pack_record, pack_run, pack_session
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.snapshots import pack_snapshot
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

START_US = 1_790_000_000_000_000
STREAMS = [f"order-{number}" for number in range(12)]


class History:
    """The committed logs of a cluster, and a repository for its backups. Each entry of records takes a millisecond."""

    def __init__(self, seed=1, partitions=3, cluster_id="a" * 32, repository=None, source=None):
        self.random = random.Random(seed)
        self.cluster_id = cluster_id
        self.repository = repository or MemoryRepository()
        self.now_us = source.now_us if source else START_US
        self.logs = [[] for _ in range(partitions + 1)]
        self._counts = Counter()
        self._streams = STREAMS
        self.padding = b""  # The data of each new event ends with this.
        fork_points = (ForkPoint(0, NO_DIGEST, 0, 1, (0,)),) * len(self.logs)
        until = ((self.now_us + 1) << COUNTER_BITS) - 1
        lineage = (
            [Lineage((Ancestor(source.cluster_id, until, (0,) * len(self.logs)),), fork_points, 0, 1, (), (b"",))]
            if source
            else []
        )
        self.record = BootstrapRecord(cluster_id, partitions, 3, (NodeInfo("1", "n1", "a:1", "a:2", "a:3"),), *lineage)
        for partition in range(partitions + 1):
            self.elect(partition)
            self._add(partition, RECORDS, pack_session("") if partition else pack_record(RecordKind.LEVEL, (5,)))

    def _add(self, partition, kind, body=b"", **fields):
        log = self.logs[partition]
        self.now_us += 1000
        timestamp = self.now_us << COUNTER_BITS if kind is RECORDS else log[-1].last_timestamp + 1 if log else 1
        previous = log[-1].digest if log else NO_DIGEST
        log.append(
            Entry.build(
                kind,
                term=1,
                index=log[-1].index + 1 if log else 1,
                timestamp=timestamp,
                previous_digest=previous,
                body=body,
                **fields,
            )
        )

    def elect(self, partition):
        """Add a new leader's first entry, which is stamped one above its predecessor."""
        self._add(partition, EntryKind.NOOP)

    def change(self, change):
        """Add a record to partition 0."""
        self._add(0, RECORDS, pack_record(KINDS[type(change)], tuple(change)))

    def create_context(self, number):
        self._add(0, RECORDS, pack_record(RecordKind.CONTEXT, (number, f"context-{number}", None)))

    def append(self, partition, context=1):
        """Add an entry with events in a few streams, and a mark."""
        streams = self.random.sample(self._streams, self.random.randint(1, 4))
        count, counts = len(streams), self._counts
        versions = [counts[partition, context, stream] + 1 for stream in streams]
        run = RecordBatch(2, counts[partition] + 1, 1, 0, streams, versions, None, None)
        datas = [self.random.randbytes(40) + self.padding for _ in streams]
        events = pack_events(Events(self.random.randbytes(16 * count), ["T"] * count, datas, [None] * count))
        mark = pack_record(RecordKind.MARK, (NO_SESSION, 0, 0, {"source": counts[partition] + 1}))
        place = {"context": context, "first_position": counts[partition, context] + 1, "event_count": count}
        self._add(partition, RECORDS, pack_run(run, events) + mark, **place)
        counts.update({partition: count, (partition, context): count} | {(partition, context, s): 1 for s in streams})

    def delete_stream(self, partition, stream, context=1, tombstone="$deleted", **fields):
        """Add a tombstone and its deletion. `fields` change that, for example into an erasure."""
        counts = self._counts
        version = counts[partition, context, stream] + 1
        run = RecordBatch(2, counts[partition] + 1, 1, 0, [stream], [version], None, None)
        body = pack_run(run, pack_events(Events(bytes(16), [tombstone], [b"{}"], [None])))
        place = {"context": context, "first_position": counts[partition, context] + 1, "event_count": 1}
        deletion = Deletion(stream, version, version, (), True)._replace(**fields)
        self._add(partition, RECORDS, body + pack_deletion(deletion), **place)
        counts.update([partition, (partition, context), (partition, context, stream)])

    def applied(self, partition):
        """Return the state of a replica that has applied a log."""
        store = NodeStore(MemoryEngine())
        store.create_partition(partition)
        store.append_entries(partition, self.logs[partition])
        index = EventIndex(partition, store, 0)
        for entry in self.logs[partition]:
            index.apply(entry)
        return index

    def compact(self, partition, first):
        """Add a snapshot, and replace the entries from `first` to the last but one with events by a gap."""
        self._streams = [f"{name}-{self.now_us}" for name in STREAMS]  # The gap leaves no hole in a stream.
        self.append(partition, 1)
        self.append(partition, 2)
        log = self.logs[partition]
        (body,) = pack_snapshot(self.applied(partition).snapshot(), log[-1].index + 1)
        self._add(partition, RECORDS, body)
        start = next(place for place, entry in enumerate(log) if entry.first_index == first)
        log[start:-3] = [log[-4].as_gap(first, log[start].previous_digest, log[-1].index)]

    def grow(self, entries):
        """Add appends and elections at random."""
        for _ in range(entries):
            if self.random.random() < 0.25:
                self.elect(self.random.randrange(len(self.logs)))
            else:
                self.append(self.random.randrange(1, len(self.logs)), self.random.choice((1, 2)))

    def new_chain(self, key=None):
        random_bytes = self.random.randbytes
        return ChainWriter(self.cluster_id, new_chain(self.now_us, random_bytes), len(self.logs) - 1, key, random_bytes)

    def back_up(self, chain, until_us=...) -> FileName:
        """Write all new entries as one file, in blocks of a few. By default it ends at a recovery point of now."""
        for partition, log in enumerate(self.logs):
            while entries := [e for e in log if e.index > chain.ends[partition].index][: self.random.randint(1, 5)]:
                chain.add(partition, b"".join(entry.data for entry in entries))
        file = chain.finish(self.now_us if until_us is ... else until_us, self.record.pack())
        self.repository.write(file.name.path, file.data)
        return file.name

    def grow_backup(self, files, key=None, chain=None) -> list[FileName]:
        """Add entries and back them up, again and again."""
        chain = chain or self.new_chain(key)
        return [self.grow(20) or self.back_up(chain) for _ in range(files)]

    def log_until(self, partition, until_us):
        """Return a log up to its last entry of records at or before a time."""
        log = self.logs[partition]
        ends = [each.index for each in log if each.kind is RECORDS and each.timestamp >> COUNTER_BITS <= until_us]
        return log[: max(ends, default=0)]

    def assert_restored(self, store, until_us, partitions=None):
        """Assert that a store has exactly these logs up to a time, and the indexes that applying them gives."""
        assert store.partitions() == list(partitions or range(len(self.logs)))
        for partition in store.partitions():
            log = self.log_until(partition, until_us)
            assert list(store.scan_entries(partition, 1, store.last_index(partition))) == [each.data for each in log]
            assert store.known_state(partition).applied == len(log)
            if partition:
                reference = EventIndex(partition, NodeStore(MemoryEngine()), 0)
                for entry in log:
                    reference.apply(entry)
                assert _contents(EventIndex(partition, store, len(log))) == _contents(reference)
                assert sum(run.count for run in store.session_runs(partition)) == sum(e.event_count for e in log)


def _contents(index):
    return [
        (
            index.position(context),
            dict(index.marks.of(context)),
            list(index.streams.rows(context, name, 0, reverse=False)),
        )
        for context in (1, 2)
        for name in STREAMS
    ]
