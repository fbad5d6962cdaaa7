"""Consumer group requests: validation, and dispatch to the partition's leader."""

from collections.abc import Callable, Collection, Sized

from rewind_cluster.cluster_map import ContextInfo
from rewind_cluster.errors import DamagedError, InvalidArgumentError, TooLargeError
from rewind_cluster.names import PARTITIONS_MAX, slot
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.group_messages import (
    ATTEMPTS_MAX,
    BACKLOGS_BYTES_MAX,
    DELAY_MAX_US,
    LABEL_CHARACTERS_MAX,
    MEMBER_BYTES,
    PARKED_MAX,
    REASON_CHARACTERS_MAX,
    SETTLE_ATTEMPTS_MAX,
    SETTLE_DELAYS_MAX,
    SETTLE_PARKS_MAX,
    SETTLE_RANGES_MAX,
    SETTLE_REPLAYS_MAX,
    AttendGroup,
    ClaimGroup,
    DeleteGroup,
    ListGroups,
    ListParked,
    ReplayParked,
    ResetGroup,
    SettleGroup,
    Waits,
    backlog_bytes,
    check_group_name,
)
from rewind_node.network.clients import Client
from rewind_node.partition.data_partition import ANOTHER_EVENT, DataPartition
from rewind_node.partition.deletion.contexts import missing_context_error
from rewind_node.partition.groups.group_requests import GroupRequestHandler
from rewind_node.partition.read_queue import PendingRead
from rewind_node.state import State
from rewind_node.storage.base.page_cache import WAITING

GroupRequest = (
    AttendGroup | ClaimGroup | SettleGroup | ResetGroup | DeleteGroup | ReplayParked | ListGroups | ListParked
)

LISTING_COST_BYTES = 128 * 1024  # With this, a turn's read limit allows 32 lists of groups or of parked events.


class GroupProtocol:
    """The dispatcher of consumer group requests.

    `fail` sends a refusal. It takes the client, the request's number, the error's code and text, and the partition.
    """

    def __init__(self, state: State, fail: Callable[[Client, int, Code, str, int], None]) -> None:
        self._state = state
        self._fail = fail

    def handle(self, client: Client, message: GroupRequest, replica: DataPartition) -> None:
        """Pass a request to the replica's group handler, which only a leader has, or refuse it."""
        state = self._state
        handler = replica.group_handler
        context = None if state.map is None else state.map.contexts.get(message.context)
        try:
            _check(message)
        except InvalidArgumentError as error:
            code = Code.TOO_LARGE if isinstance(error, TooLargeError) else Code.INVALID
            self._fail(client, message.request, code, str(error), message.partition)
            return
        if handler is None:
            text = state.leaders.elsewhere(message.partition)
            self._fail(client, message.request, Code.NOT_LEADER, text, message.partition)
        elif context is None:
            self._fail(client, message.request, *missing_context_error(state.map, message.context), message.partition)
        elif message.partition not in self._allowed_partitions(message, context):
            text = f"partition {message.partition} has no part in it, or does not coordinate group {message.group}"
            self._fail(client, message.request, Code.WRONG_PARTITION, text, message.partition)
        else:
            state.wake(replica)
            handler.observe(state.clocks.agreed_us(state.now_us))
            self._dispatch(client, message, replica, handler)

    def _allowed_partitions(self, message: GroupRequest, context: ContextInfo) -> Collection[int]:
        """Return the partitions that a request may go to.

        An ordered context has only one. Otherwise a member's heartbeat (`AttendGroup`) must go to the partition that
        coordinates its group: the one that the group's name hashes to.
        """
        if context.partition is not None:
            return (context.partition,)
        if isinstance(message, AttendGroup):
            return (self._state.cluster_map.partition_of_slot(slot(message.group)),)
        return self._state.cluster_map.partitions

    def _dispatch(
        self, client: Client, message: GroupRequest, replica: DataPartition, handler: GroupRequestHandler
    ) -> None:
        match message:
            case AttendGroup():
                handler.attend(client, message, self._context_partitions(message.context))
            case ClaimGroup():
                handler.claim(client, message)
            case SettleGroup():
                if refusal := self._compare_history(client, message, replica, handler):
                    self._fail(client, message.request, *refusal, message.partition)
                else:
                    handler.settle(client, message)
            case ResetGroup():
                handler.reset(client, message)
            case DeleteGroup():
                handler.delete(client, message)
            case ReplayParked():
                handler.replay(client, message)
            case ListGroups():
                self._read(client, message, replica, lambda: handler.list(client, message))
            case ListParked():
                self._read(client, message, replica, lambda: handler.list_parked(client, message))

    def _compare_history(
        self, client: Client, message: SettleGroup, replica: DataPartition, handler: GroupRequestHandler
    ) -> tuple[Code, str] | None:
        """Return the refusal for an owner that has seen another history. A leader compares each claim once.

        A claim outlasts a revert of the disks, and its outcomes would then settle the events that have replaced theirs.
        An epoch is a log index, so a claim of the new history may have the same, and only its connection differs.
        """
        key, seen = (message.context, message.group), (message.seen_position, message.seen_timestamp)
        is_compared = handler.compared.get(key) == (client.route, message.epoch)
        if is_compared or not message.seen_timestamp or replica.index.groups.find(*key) is None:
            return None

        def compare() -> tuple[Code, str] | None:
            if replica.contradicts(message.context, *seen):
                return Code.EVENTS_LOST, ANOTHER_EVENT
            if message.seen_position <= replica.index.position(message.context):
                handler.compared[key] = client.route, message.epoch
            return None

        try:
            refusal = self._state.store.engine.cache.attempt((handler, key), compare)
        except DamagedError as error:
            replica.quarantine(str(error))
            return Code.DAMAGED, "this replica is under repair; ask another"
        return (Code.NOT_READY, "an event is being read from the disk; ask again") if refusal is WAITING else refusal

    def _context_partitions(self, number: int) -> Collection[int]:
        """Return a context's partitions, which each of its groups divides among its members."""
        partition = self._state.cluster_map.contexts[number].partition
        return self._state.cluster_map.partitions if partition is None else (partition,)

    def _read(
        self, client: Client, message: ListGroups | ListParked, replica: DataPartition, serve: Callable[[], None]
    ) -> None:
        """Delay an operator's read until this replica has confirmed that it still leads."""

        def fail(reason: str) -> None:
            self._fail(client, message.request, Code.NOT_READY, reason, message.partition)

        def serve_and_charge() -> None:
            serve()
            self._state.outbox.charge(LISTING_COST_BYTES)

        read = PendingRead(0, message.deadline_us, lambda: True, serve_and_charge, fail, client=client)
        read.abandoned_us = message.deadline_us
        if not replica.reads.add(read, fresh=True):
            text = "too many reads are waiting; retry later"
            self._fail(client, message.request, Code.OVERLOADED, text, message.partition)


def _check(message: GroupRequest) -> None:
    """Raise `InvalidArgumentError` if a request breaks a limit or rule."""
    if not isinstance(message, ListGroups) or message.group is not None:
        check_group_name(message.group)
    match message:
        case AttendGroup():
            _check_member(message.member)
            _check_size("label", message.label, LABEL_CHARACTERS_MAX)
            _check_size("list of partitions", message.holds, PARTITIONS_MAX)
            if message.wanted is not None:
                message.wanted.checked()
        case ClaimGroup():
            _check_member(message.member)
            if not 1 <= message.max_attempts <= ATTEMPTS_MAX:
                raise InvalidArgumentError(f"max_attempts is {message.max_attempts}, not 1 to {ATTEMPTS_MAX}")
        case SettleGroup():
            _check_size("list of settled ranges", message.settled, SETTLE_RANGES_MAX)
            _check_size("list of attempts", message.attempts, SETTLE_ATTEMPTS_MAX)
            _check_size("list of parked events", message.parks, SETTLE_PARKS_MAX)
            _check_size("list of replayed events", message.replayed, SETTLE_REPLAYS_MAX)
            for park in message.parks:
                _check_size("reason", park.reason, REASON_CHARACTERS_MAX)
            if message.waits is not None:
                _check_waits(message.waits)
        case ReplayParked():
            _check_size("list of parked events", message.positions or (), PARKED_MAX)


def _check_waits(waits: Waits) -> None:
    _check_size("list of delays", waits.delays, SETTLE_DELAYS_MAX)
    if any(delay.delay_us > DELAY_MAX_US for delay in waits.delays):
        raise TooLargeError(f"a delay is over the limit of {DELAY_MAX_US // 1_000_000} seconds")
    size = backlog_bytes(backlog.stream for backlog in waits.backlogs or ())
    if size > BACKLOGS_BYTES_MAX:
        raise TooLargeError(f"backlogs of {size} bytes are over the limit of {BACKLOGS_BYTES_MAX}")


def _check_member(member: bytes) -> None:
    if len(member) != MEMBER_BYTES:
        raise InvalidArgumentError(f"a member's ID has {len(member)} bytes, not {MEMBER_BYTES}")


def _check_size(what: str, value: Sized, size_max: int) -> None:
    if len(value) > size_max:
        raise TooLargeError(f"a {what} of {len(value)} is over the limit of {size_max}")
