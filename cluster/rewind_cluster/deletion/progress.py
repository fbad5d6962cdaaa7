"""The progress of removing deleted data from the disks, as nodes report it to each other and to clients.

A partition's leader logs a *snapshot*. Each replica then *compacts* its log, which removes what was deleted before the
snapshot. Finally each node *defragments*: it rewrites its database file, whose free pages may still hold the data.
"""

from enum import StrEnum

from msgspec import Struct

from rewind_cluster.wire import Number, Text


class Stage(StrEnum):
    """The step for which a partition's deleted data waits. If several apply, the first is reported."""

    DOWN = "down"  # A node that may have the data does not report.
    NO_SPACE = "no-space"  # A node has no room to compact a log, or to defragment.
    FAILED = "failed"  # A node cannot defragment for another reason, which its warning names.
    MOVE = "move"  # The partition's replicas are moving.
    COMPACTION = "compaction"
    BACKUP = "backup"  # A compaction waits until a backup has the deleted events.
    DEFRAG = "defrag"


class WaitingReport(Struct, array_like=True, frozen=True):
    """A leader's report that data which was deleted at the timestamp `since` or later may remain on some nodes.

    `stage` is a `Stage`, and `nodes` has the names of the nodes that it concerns.
    `has_erasure`: that data includes erased events or fields.
    """

    partition: Number
    since: Number
    stage: Text
    nodes: tuple[Text, ...]
    has_erasure: bool = False


class FilesReport(Struct, array_like=True, frozen=True):
    """A node's report of what its files hold of one partition.

    - `placement`: the partition's newest replica assignment that the node knows.
    - `replica`: the ID of the node's replica, or 0 if it serves none.
    - `compacted`: the replica's log has nothing that was deleted before the snapshot at this index.
    - `defragged`: the node's files have nothing that was deleted before the snapshot at this index.
    - `timestamp`: the snapshot at `defragged` has this timestamp or a later one.
    - `is_clean`: the node serves no replica, and its files have no remains of one either.
    - `is_held`: the replica's next compaction waits for a backup.
    """

    partition: Number
    placement: Number
    replica: Number = 0
    compacted: Number = 0
    defragged: Number = 0
    timestamp: Number = 0
    is_clean: bool = False
    is_held: bool = False


class DeletionsReport(Struct, array_like=True, frozen=True):
    """The part of a node's status that concerns deletions.

    `files` covers only the partitions for which some leader has sent a `WaitingReport`.
    `lacks_room`: a compaction waits for disk space, or the node's last attempt to defragment has failed for lack of it.
    `has_failed`: it cannot defragment for another reason that needs an operator.
    `removed_at`: the timestamp of the newest deletion or truncation that its replicas have applied.
    """

    waiting: tuple[WaitingReport, ...] = ()
    files: tuple[FilesReport, ...] = ()
    lacks_room: bool = False
    has_failed: bool = False
    removed_at: Number = 0
