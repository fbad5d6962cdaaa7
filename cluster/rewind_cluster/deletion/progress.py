"""The progress of deletions towards `gone_before`, as nodes report it to each other and to clients."""

from enum import StrEnum

from msgspec import Struct

from rewind_cluster.wire import Number, Text


class Stage(StrEnum):
    """The step for which a partition's deleted data waits. If several apply, the first is reported."""

    DOWN = "down"  # A node that may have the data does not report.
    NO_SPACE = "no-space"  # A node has no room to defragment.
    MOVE = "move"  # The partition's replicas are moving.
    COMPACTION = "compaction"
    DEFRAG = "defrag"


class WaitingReport(Struct, array_like=True, frozen=True):
    """A leader's report that data which was deleted at the timestamp `since` or later may remain on some nodes.

    `stage` is a `Stage`, and `nodes` has the names of the nodes that it concerns.
    """

    partition: Number
    since: Number
    stage: Text
    nodes: tuple[Text, ...]


class FilesReport(Struct, array_like=True, frozen=True):
    """A node's report of what its files hold of one partition, under the newest `placement` that it knows.

    With a `replica`: its log has nothing that was deleted before the snapshot at index `compacted`, and the node's
    files nothing that was deleted before the one at `defragged`, which is stamped `timestamp` or later. With `replica`
    0: the node serves none, and `is_clean` says that its files have no remains of one either.
    """

    partition: Number
    placement: Number
    replica: Number = 0
    compacted: Number = 0
    defragged: Number = 0
    timestamp: Number = 0
    is_clean: bool = False


class DeletionsReport(Struct, array_like=True, frozen=True):
    """The part of a node's status that concerns deletions. `files` has only partitions that a leader reports waiting.

    `lacks_room`: its last attempt to defragment has failed for lack of disk space.
    """

    waiting: tuple[WaitingReport, ...] = ()
    files: tuple[FilesReport, ...] = ()
    lacks_room: bool = False
