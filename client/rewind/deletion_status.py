"""The progress of deletions as programs see it: the time before which deleted data is in no node's files."""

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True)
class WaitingPartition:
    """A partition in which data that was deleted at `since` or later may still be in files.

    `stage` is what it waits for: a `backup` of the deleted events, `compaction` of the log, `defrag` (the rewrite of a
    database file), disk space for that rewrite (`no-space`), an operator because it has `failed` otherwise, the end of
    a replica `move`, or a node that is `down`. `nodes` has the names of the nodes that this concerns. Both can be a few
    seconds old.
    """

    partition: int
    since: datetime
    stage: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Deletions:
    """The result of `Store.deletions`. All that was deleted, erased or expired before `gone_before` is gone.

    `gone_before` never goes back. It equals `as_of`, the cluster's time of this answer, while no deletion waits.
    Compare it with a tombstone's `time` or an earlier `as_of`, never with your clock: timestamps may be ahead of that.
    """

    gone_before: datetime
    waiting: tuple[WaitingPartition, ...]
    as_of: datetime
