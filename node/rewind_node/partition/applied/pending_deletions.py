"""Pending deletions: those whose data may still be in some node's files, and the log record `GONE` that ends them.

Deleted data is *gone* once all replicas have compacted their logs and all nodes have defragmented their databases. The
leader then logs `GONE`. `PendingDeletions` is a function of the log. It is part of every snapshot, because compaction
removes the records that it is computed from.

A deleted context is special: partition 0 deletes it first, and a data partition later logs a *final watermark* that
expires all its events. The deletion counts as pending from the earlier of those two times.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.records import RecordKind, pack_record
from rewind_cluster.wire import convert_payload

# This bounds `PendingDeletions.contexts`. Further contexts are merged into its last item, so they count as gone later.
CONTEXTS_MAX = 128


class Gone(NamedTuple):
    """The record `GONE`: nothing that was deleted before a snapshot is left in the files of one cluster's nodes.

    `snapshot` is the index of the snapshot's last entry, which is stamped `timestamp` or later.
    """

    snapshot: int
    timestamp: int
    cluster_id: str


def pack_gone(gone: Gone) -> bytes:
    """Return the bytes of the record."""
    return pack_record(RecordKind.GONE, gone)


def unpack_gone(payload: Sequence[Any]) -> Gone:
    """Return the record with this payload, or raise `DamagedError`."""
    try:
        return convert_payload(payload, Gone)
    except ProtocolError as error:
        raise DamagedError(f"a record GONE cannot be read: {error}") from error


class PendingDeletions(msgspec.Struct, frozen=True, array_like=True):
    """A partition's deletions that no `GONE` covers. Each timestamp and index is 0 for none.

    - `first`: the timestamp of the partition's earliest deletion, pending or not.
    - `since`: a lower bound for the timestamps of the pending deletions.
    - `last`: the log index of the newest deletion.
    - `snapshot`, `cluster_id`: those of the newest `GONE`.
    - `contexts`: for each pending final watermark, its log index and when partition 0 deleted its context.
    """

    first: int = 0
    since: int = 0
    last: int = 0
    snapshot: int = 0
    cluster_id: str = ""
    contexts: tuple[tuple[int, int], ...] = ()

    def pending_since(self, cluster_id: str) -> int:
        """Return the timestamp before which all deletions are gone from a cluster, or 0 if all are gone.

        A `GONE` of an ancestor (a cluster that this one was restored or recovered from) does not count, because a
        restore may have brought the data back.
        """
        if cluster_id != self.cluster_id:
            return self.first
        return min([self.since, *(deleted_at for _, deleted_at in self.contexts)])

    def gone_snapshot(self, cluster_id: str) -> int:
        """Return the index of the snapshot before which all deletions are gone from a cluster."""
        return self.snapshot if cluster_id == self.cluster_id else 0

    def after_deletion(self, index: int, timestamp: int, context_deleted_at: int = 0) -> PendingDeletions:
        """Return the state after an entry with a deletion or a watermark."""
        contexts, first = self.contexts, min(self.first or timestamp, context_deleted_at or timestamp)
        if context_deleted_at and len(contexts) < CONTEXTS_MAX:
            contexts = (*contexts, (index, context_deleted_at))
        elif context_deleted_at:
            contexts = (*contexts[:-1], (index, min(contexts[-1][1], context_deleted_at)))
        return replace(self, first=first, since=self.since or timestamp, last=index, contexts=contexts)

    def after_gone(self, gone: Gone) -> PendingDeletions:
        """Return the state after a `GONE`."""
        is_inherited = gone.cluster_id != self.cluster_id
        # A `GONE` for an older snapshot is ignored even if the newer one is an ancestor's. `contexts` has lost its
        # items up to the newer snapshot, so it could not show what is still pending.
        if gone.snapshot < self.snapshot or (gone.snapshot == self.snapshot and not is_inherited):
            return self
        since = 0 if self.last <= gone.snapshot else max(self.since, gone.timestamp)
        contexts = tuple(item for item in self.contexts if item[0] > gone.snapshot)
        return replace(self, since=since, snapshot=gone.snapshot, cluster_id=gone.cluster_id, contexts=contexts)

    def pack(self) -> bytes:
        """Return the bytes that checkpoints and snapshots hold."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def unpack(cls, packed: bytes) -> PendingDeletions:
        """Return the state that `pack` has encoded, or the initial one for no bytes. Raises `DamagedError`."""
        try:
            return _decode(packed) if packed else cls()
        except msgspec.MsgspecError as error:
            raise DamagedError(f"the state of pending deletions cannot be read: {error}") from error


_decode = msgspec.msgpack.Decoder(PendingDeletions).decode
