"""The client library of Rewind, a replicated event store. `docs/` has the manual; begin with `connect`.

`expected` of an append is a version, `NO_STREAM` (0) where the append must be the stream's first, or `ANY`. `after` of
a subscription is a checkpoint, a `datetime`, a position in an ordered context, None for the start, or `NOW`.
"""

from rewind.aio import (
    AsyncContextReader,
    AsyncDelivery,
    AsyncEventReader,
    AsyncGroup,
    AsyncStore,
    AsyncSubscription,
    connect_async,
)
from rewind.blocking import (
    ContextReader,
    Delivery,
    EventReader,
    Group,
    Store,
    Subscription,
    connect,
)
from rewind.core.feed import NOW
from rewind.deletion_status import Deletions, WaitingPartition
from rewind.errors import (
    AccessDenied,
    Closed,
    ConditionFailed,
    ContextNotFound,
    CrossPartition,
    DeadlineExceeded,
    DuplicateEventId,
    EventsDeleted,
    EventsLost,
    GroupBehind,
    InvalidArgument,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    RewindError,
    StaleCheckpoint,
    StaleMark,
    StorageFull,
    TooLarge,
    Unavailable,
    WrongExpectedVersion,
)
from rewind.events import ALL, ANY, NO_STREAM, AppendResult, Context, ErasedFields, Event, NewEvent
from rewind.group_status import GroupMember, GroupPartition, GroupStatus, ParkedEvent
from rewind.queries import Condition, Match
from rewind.tokens import has_reached
from rewind_cluster.status import Status

__all__ = [
    "ALL",
    "ANY",
    "NOW",
    "NO_STREAM",
    "AccessDenied",
    "AppendResult",
    "AsyncContextReader",
    "AsyncDelivery",
    "AsyncEventReader",
    "AsyncGroup",
    "AsyncStore",
    "AsyncSubscription",
    "Closed",
    "Condition",
    "ConditionFailed",
    "Context",
    "ContextNotFound",
    "ContextReader",
    "CrossPartition",
    "DeadlineExceeded",
    "Deletions",
    "Delivery",
    "DuplicateEventId",
    "ErasedFields",
    "Event",
    "EventReader",
    "EventsDeleted",
    "EventsLost",
    "Group",
    "GroupBehind",
    "GroupMember",
    "GroupPartition",
    "GroupStatus",
    "InvalidArgument",
    "Match",
    "NewEvent",
    "OutcomeUnknown",
    "Overloaded",
    "ParkedEvent",
    "ProtocolError",
    "RewindError",
    "StaleCheckpoint",
    "StaleMark",
    "Status",
    "StorageFull",
    "Store",
    "Subscription",
    "TooLarge",
    "Unavailable",
    "WaitingPartition",
    "WrongExpectedVersion",
    "connect",
    "connect_async",
    "has_reached",
]
