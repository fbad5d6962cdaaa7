"""Consumer group operations in the log: the payloads of `GROUP` records.

A payload is an array `[operation, context, group, …]`; the rest depends on the operation. The leader logs the requests
of members and operators. Whether one takes effect is decided when it is applied, from the replicated state, so that
every replica decides the same. Readers accept longer arrays than they know.
"""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from rewind_cluster.errors import DamagedError, InvalidArgumentError, ProtocolError
from rewind_cluster.names import CONTEXT_NUMBER_MAX, check_stream_name
from rewind_cluster.protocol.group_messages import (
    Attempt,
    Park,
    Waits,
    check_ascending,
    check_group_name,
)
from rewind_cluster.records import RecordKind, pack_record
from rewind_cluster.wire import Number, Range, check_ranges, convert_payload

ContextNumber = Annotated[int, Meta(ge=1, le=CONTEXT_NUMBER_MAX)]


class Claim(NamedTuple):
    """A member's claim to own the partition.

    It succeeds if the partition is unowned, already this member's, or held under the epoch (fencing token)
    `from_epoch`, whose lease the leader has found expired. A new group begins after position `start`. An event is
    parked after `max_attempts` failures. `knows_waits` is False only in stored claims of members without delays.
    `counts_by_context`: the limits of feature level 9 apply to a new group. The leader sets it, because replicas learn
    of a level at different times.
    """

    context: ContextNumber
    group: str
    member: bytes
    start: Number
    max_attempts: Number
    from_epoch: Number
    knows_waits: bool = False
    counts_by_context: bool = False


class Settle(NamedTuple):
    """Acknowledgements and failures from the owner under `epoch`; see `SettleGroup`. Delays count from `time_us`."""

    context: ContextNumber
    group: str
    epoch: Number
    settled: Sequence[Range]
    attempts: Sequence[Attempt]
    parks: Sequence[Park]
    replayed: Sequence[Number]
    release: bool
    waits: Waits | None = None
    time_us: Number = 0

    def check(self) -> None:
        """Raise `ProtocolError` if positions are out of order, or a backlog is impossible."""
        check_ranges(self.settled)
        if self.replayed:
            check_ascending(self.replayed)
        for backlog in (self.waits and self.waits.backlogs) or ():
            if not (backlog.position > 0 and 0 < backlog.version <= backlog.last_version):
                raise ProtocolError("a backlog is empty, or begins at 0")


class Reset(NamedTuple):
    """An operator's reset of the checkpoint, which ends the current claim. It may create the group; see `Claim`."""

    context: ContextNumber
    group: str
    checkpoint: Number
    counts_by_context: bool = False


class Delete(NamedTuple):
    """The deletion of the group. It fails if a claim with an epoch other than `from_epoch` was granted meanwhile."""

    context: ContextNumber
    group: str
    from_epoch: Number


class Replay(NamedTuple):
    """A request to redeliver parked (dead-lettered) events, or to `discard` them. `positions` None means all."""

    context: ContextNumber
    group: str
    positions: Sequence[Number] | None
    discard: bool


class _LoggedReplay(NamedTuple):
    """A `Replay` as it is logged, with a flag in place of None."""

    context: ContextNumber
    group: str
    positions: Sequence[Number]
    is_all: bool
    discard: bool


class Prune(NamedTuple):
    """The removal of group state about events that belong to another partition. It also ends the current claim.

    `restore --split` divides a partition into several, and each inherits the group's whole state. `positions` are those
    of the failed and parked events to remove, and `streams` those of the backlogs to remove.
    """

    context: ContextNumber
    group: str
    positions: Sequence[Number]
    streams: Sequence[str]


Operation = Claim | Settle | Reset | Delete | Replay | Prune

_TYPES: dict[int, type[Any]] = {1: Claim, 2: Settle, 3: Reset, 4: Delete, 5: _LoggedReplay, 6: Prune}  # By code.
_CODES = {operation_type: code for code, operation_type in _TYPES.items()}


def pack_operation(operation: Operation | _LoggedReplay) -> bytes:
    """Return the record of an operation. Unused optional fields are left out, which gives the older form."""
    fields: tuple[Any, ...] = operation
    if isinstance(operation, Replay):
        context, group, positions, discard = operation
        fields = operation = _LoggedReplay(context, group, positions or [], positions is None, discard)
    elif isinstance(operation, Settle) and operation.waits is None:
        fields = operation[:-2]
    elif isinstance(operation, Claim) and not operation.counts_by_context:
        fields = operation[:-1] if operation.knows_waits else operation[:-2]
    elif isinstance(operation, Reset) and not operation.counts_by_context:
        fields = operation[:-1]
    return pack_record(RecordKind.GROUP, (_CODES[type(operation)], *fields))


def unpack_operation(payload: Sequence[Any]) -> Operation:
    """Return the operation in a record's payload, or raise `DamagedError`."""
    if type(payload) is not list or not payload or type(payload[0]) is not int:
        raise DamagedError("a group's record cannot be read: it does not begin with an operation")
    if (kind := _TYPES.get(payload[0])) is None:
        raise DamagedError(f"a group's record holds the unknown operation {payload[0]}; upgrade this node")
    try:
        operation: Operation | _LoggedReplay = convert_payload(payload[1:], kind, len(kind._field_defaults))
        check_group_name(operation.group)
        if isinstance(operation, Settle):
            operation.check()
        elif isinstance(operation, Prune):
            check_ascending(operation.positions)
            for stream in operation.streams:
                check_stream_name(stream)
        elif isinstance(operation, _LoggedReplay):
            positions = None if operation.is_all else check_ascending(operation.positions)
            return Replay(operation.context, operation.group, positions, operation.discard)
    except (ProtocolError, InvalidArgumentError) as error:
        raise DamagedError(f"a group's record cannot be read: {error}") from error
    return operation
