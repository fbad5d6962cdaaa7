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
from rewind.aio.group import Verdict
from rewind.aio.store import Connecting
from rewind.arguments import Consistency
from rewind.blocking import ContextReader, Delivery, EventReader, Group, Store, Subscription, connect
from rewind.calls.calls import After, EventsArgument, PartArgument
from rewind.calls.group_admin import Chosen
from rewind.core.feed import NOW, Now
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
from rewind.events import ALL, ANY, NO_STREAM, All, AppendResult, Context, ErasedFields, Event, NewEvent
from rewind.group_status import GroupMember, GroupPartition, GroupStatus, ParkedEvent
from rewind.queries import Condition, Match, Query
from rewind.tokens import has_reached
from rewind.tracing import Trace, Tracing
from rewind_cluster.status import Status

__version__: str = "0.15.0"

__all__ = [
    "ALL",
    "ANY",
    "NOW",
    "NO_STREAM",
    "AccessDenied",
    "After",
    "All",
    "AppendResult",
    "AsyncContextReader",
    "AsyncDelivery",
    "AsyncEventReader",
    "AsyncGroup",
    "AsyncStore",
    "AsyncSubscription",
    "Chosen",
    "Closed",
    "Condition",
    "ConditionFailed",
    "Connecting",
    "Consistency",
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
    "EventsArgument",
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
    "Now",
    "OutcomeUnknown",
    "Overloaded",
    "ParkedEvent",
    "PartArgument",
    "ProtocolError",
    "Query",
    "RewindError",
    "StaleCheckpoint",
    "StaleMark",
    "Status",
    "StorageFull",
    "Store",
    "Subscription",
    "TooLarge",
    "Trace",
    "Tracing",
    "Unavailable",
    "Verdict",
    "WaitingPartition",
    "WrongExpectedVersion",
    "__version__",
    "connect",
    "connect_async",
    "has_reached",
]
