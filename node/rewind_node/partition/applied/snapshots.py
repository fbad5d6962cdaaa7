"""Snapshots: the state of a data partition without its events, as records in its log.

Compaction removes the records of sessions, consumer groups and marks, so the leader first logs the state that they have
led to. A snapshot takes consecutive entries, and counts only with its last one, which names its first.

A replica that applies a compacted entry has missed such records, and lacks events whose deletion it has not applied
yet. Each compacted entry names its *horizon*: the index of the snapshot that makes up for it. The replica is
*incomplete* until it applies a snapshot at or beyond the highest horizon that it has seen. Meanwhile it stores entries
and votes, but neither serves reads nor leads. This one rule covers new replicas, lagging ones, repair and restore.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.records import RecordKind, iterate_body, pack_record, unpack_session
from rewind_cluster.wire import convert_payload
from rewind_node.partition.applied.pending_deletions import Gone, PendingDeletions
from rewind_node.storage.base.layout import GroupRow, MarkRow, SessionRun, SnapshotRow
from rewind_node.storage.log.store import NodeStore

PART_BYTES = 1024 * 1024  # the usual limit of an entry, because replication moves whole entries
INCOMPLETE = "this replica is catching up on a compacted log; ask another node"


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """A partition's state at one index. Equal states give equal snapshots, because every list has a fixed order."""

    sessions: list[SessionRun]
    owners: dict[int, str]  # the ID of each session's client
    groups: list[GroupRow]
    marks: list[MarkRow]
    positions: dict[int, int]  # the newest position of each context that has had events
    pending: PendingDeletions = PendingDeletions()

    def differences(self, other: Snapshot) -> list[str]:
        """Return the names of the fields in which two snapshots differ."""
        return [name for name in self.__struct_fields__ if _pack(getattr(self, name)) != _pack(getattr(other, name))]


_pack = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Snapshot).decode


def pack_snapshot(snapshot: Snapshot, first_index: int, parts: int = 0) -> Iterator[bytes]:
    """Yield the bodies of a snapshot's entries, the first of which gets index `first_index`.

    They are as few as possible, unless their number is given as `parts`.
    """
    packed = _pack(snapshot)
    size = -(-len(packed) // parts) if parts else PART_BYTES
    parts = parts or -(-len(packed) // size)
    for number in range(1, parts + 1):
        yield pack_record(
            RecordKind.SNAPSHOT, (first_index, number == parts), packed[(number - 1) * size : number * size]
        )


class SnapshotPart(NamedTuple):
    """The payload of a `SNAPSHOT` record: the index of its snapshot's first part, and whether it is the last."""

    first_index: int
    is_last: bool


def unpack_part(payload: Sequence[Any]) -> SnapshotPart:
    """Return the part with this payload, or raise `DamagedError`."""
    try:
        return convert_payload(payload, SnapshotPart)
    except ProtocolError as error:
        raise DamagedError(f"a snapshot record cannot be read: {error}") from error


def read_snapshot(
    store: NodeStore, partition: int, first: int, last: int, expected: Snapshot | None = None
) -> Snapshot:
    """Return the snapshot in the stored entries `first` to `last`, or raise `DamagedError`.

    If its bytes are those of `expected`, return that very object, because decoding costs far more than packing.
    """
    parts = []
    for entry in map(Entry.decode, store.scan_entries(partition, first, last)):
        record = next(iterate_body(entry.body), None)
        is_part = record is not None and record.kind == RecordKind.SNAPSHOT
        if record is None or not is_part or unpack_part(record.payload) != (first, entry.index == last):
            raise DamagedError(f"entry {entry.index} of partition {partition} is not part of the snapshot at {last}")
        parts.append(record.events)
    packed = b"".join(parts)
    if expected is not None and packed == _pack(expected):
        return expected
    return decode_snapshot(packed, f"at {last} of partition {partition}")


def decode_snapshot(packed: bytes, where: str) -> Snapshot:
    """Return the snapshot in the joined bytes of its parts, or raise `DamagedError`, which says `where` it is."""
    try:
        return _decode(packed)
    except msgspec.MsgspecError as error:
        raise DamagedError(f"the snapshot {where} cannot be read: {error}") from error


class SnapshotState:
    """A replica's horizon and its newest snapshot, as of its applied index. See `SnapshotRow` for `row`.

    `checkpointed` is `row` as of the last checkpoint. `is_complete` is a plain attribute, because each read needs it.
    """

    def __init__(self, store: NodeStore, partition: int) -> None:
        self._store = store
        self._partition = partition
        self.row = self.checkpointed = store.snapshot_row(partition)
        self.pending = PendingDeletions.unpack(self.row.pending)
        self.is_complete = self.row.last >= self.row.horizon
        self.failure: tuple[int, str] | None = None  # After a failed compaction: its snapshot's index and the reason.
        self._owners: dict[int, str] | None = None  # read from the newest snapshot when first needed

    @property
    def horizon(self) -> int:
        """The highest horizon of an applied entry."""
        return self.row.horizon

    @property
    def last(self) -> int:
        """The last index of the newest snapshot that reaches the horizon."""
        return self.row.last

    @property
    def is_due(self) -> bool:
        """Whether a deletion or a watermark follows the newest snapshot, so that compaction needs another."""
        return self.row.last_deletion > self.row.last

    @property
    def problem(self) -> str:
        """The reason why a self-check keeps the replica from compacting its log, or ""."""
        if self.row.verified < self.row.last:
            return f"its state differs from the snapshot at entry {self.row.last}"
        return "" if self.failure is None else self.failure[1]

    def compacted_entry_applied(self, entry: Entry) -> None:
        """Raise the horizon to that of a compacted entry, which always lies beyond the entry."""
        last_gap = entry.index if entry.is_gap else self.row.last_gap
        self.row = self.row._replace(horizon=max(self.row.horizon, entry.horizon), last_gap=last_gap)
        self.is_complete = False

    def deletion_applied(self, entry: Entry, context_deleted_at: int = 0) -> None:
        """Record that an entry has a deletion or a watermark."""
        self.row = self.row._replace(last_deletion=entry.index)
        self._set_pending(self.pending.after_deletion(entry.index, entry.timestamp, context_deleted_at))

    def gone_applied(self, gone: Gone) -> None:
        """Record that deleted data has left the files of all nodes."""
        self._set_pending(self.pending.after_gone(gone))

    def _set_pending(self, pending: PendingDeletions) -> None:
        self.pending, self.row = pending, self.row._replace(pending=pending.pack())

    def snapshot_applied(self, snapshot: Snapshot, first: int, last: int, *, is_verified: bool) -> None:
        """Record a snapshot that reaches the horizon, which makes the replica complete."""
        self.row = self.row._replace(first=first, last=last, verified=last if is_verified else self.row.verified)
        if not self.is_complete:
            self._set_pending(snapshot.pending)
        self.is_complete = True
        self._owners = snapshot.owners

    def put(self, row: SnapshotRow) -> None:
        """Store the row of a checkpoint."""
        if row != self.checkpointed:
            self._store.put_snapshot_row(self._partition, row)
            self.checkpointed = row

    def owner(self, session: int) -> str | None:
        """Return the client ID of a session that the newest snapshot has, or None if the session is newer.

        A session's number is the index of the entry that opened it. For a newer session the caller can read that entry,
        because a complete replica has not compacted it.
        """
        if session > self.row.last:
            return None
        if self._owners is None:
            self._owners = read_snapshot(self._store, self._partition, self.row.first, self.row.last).owners
        if session not in self._owners:
            raise DamagedError(f"session {session} is known, but the snapshot at {self.row.last} lacks it")
        return self._owners[session]


def session_owner(entry: Entry) -> str:
    """Return the ID of the client for which an entry opens a session, or raise `DamagedError`."""
    opening = next((record for record in iterate_body(entry.body) if record.kind == RecordKind.SESSION), None)
    if opening is None:
        raise DamagedError(f"session {entry.index} is known, and the entry of this number opens none")
    return unpack_session(opening.payload)
