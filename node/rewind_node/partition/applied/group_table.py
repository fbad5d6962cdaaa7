"""The consumer group states of one partition, in memory and in checkpoints.

The table is a function of the log alone, like the sessions: every replica that has applied the same index holds the
same groups and has refused the same operations, regardless of its clock. Each checkpoint writes one row per changed
group.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from rewind_cluster.group_records import Claim, Delete, Operation, Prune, Reset, Settle, unpack_operation
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.group_messages import (
    GROUPS_MAX,
    NO_MEMBER,
    PARKED_MAX,
    PARTITION_GROUPS_MAX,
    PARTITION_PARKED_MAX,
)
from rewind_node.partition.applied.group_state import GroupState, RefusedError
from rewind_node.storage.log.store import GroupRow

GroupKey = tuple[int, str]  # context, group
Heads = Callable[[int], int]  # context → its newest position


class GroupOutcome(NamedTuple):
    """The result of an operation.

    `unparked` are the positions that could not be parked (dead-lettered), for the reply `SettledIs`. `concerned` is the
    number of groups or events affected, for the reply `GroupDone`.
    """

    code: Code = Code.OK
    text: str = ""
    unparked: Sequence[int] = ()
    concerned: int = 0


DONE = GroupOutcome()


class GroupTable:
    """The applied groups of one partition."""

    def __init__(self, rows: Iterable[GroupRow] = ()) -> None:
        self._states = {(row.context, row.group): GroupState.unpack(row.state) for row in rows}
        self._changed: set[GroupKey] = set()  # the groups changed since the last checkpoint

    def __len__(self) -> int:
        return len(self._states)

    def items(self) -> Iterable[tuple[GroupKey, GroupState]]:
        """Return all groups, read-only."""
        return self._states.items()

    def find(self, context: int, group: str) -> GroupState | None:
        """Return a group's state, or None if it has none here."""
        return self._states.get((context, group))

    def names(self, context: int) -> list[str]:
        """Return the groups of a context, in order."""
        return sorted(group for number, group in self._states if number == context)

    # Applying.

    def apply(self, index: int, payload: Sequence[Any], head: Heads, *, is_split: bool = False) -> GroupOutcome:
        """Apply one record and return its outcome. `head` returns a context's newest position at this log index.

        `is_split`: the record is inherited from a partition that was split. It may name events that went to a sibling
        partition, so the group is marked for a later `Prune`, which removes those.
        """
        operation = unpack_operation(payload)
        try:
            outcome = self._apply(operation, index, head(operation.context))
        except RefusedError as refusal:
            return GroupOutcome(refusal.code, str(refusal))
        key = operation.context, operation.group
        if is_split and key in self._states:
            self._states[key].needs_pruning = True
        self._changed.add(key)
        return outcome

    def _apply(self, operation: Operation, index: int, head: int) -> GroupOutcome:
        if isinstance(operation, Claim):
            claimed = self._find_or_create(operation, operation.start, head)
            claimed.claim(operation, index, head, self._parking_room(claimed))
            return DONE
        if isinstance(operation, Reset):
            _check_not_beyond(operation.checkpoint, head)
            self._find_or_create(operation, operation.checkpoint, head).reset(operation.checkpoint, index)
            return DONE
        state = self._states.get((operation.context, operation.group))
        if isinstance(operation, Delete):
            return self._delete(operation, state)
        if isinstance(operation, Settle):
            if state is None:
                raise RefusedError(Code.FENCED, f"group {operation.group} was deleted; claim it again or stop")
            room = self._parking_room(state) if operation.parks else 0
            return GroupOutcome(unparked=state.settle(operation, head, room))
        if state is None:
            raise RefusedError(Code.GROUP_NOT_FOUND, f"there is no group {operation.group} in this partition")
        if isinstance(operation, Prune):
            state.prune(operation, index)
            return DONE
        return GroupOutcome(concerned=state.replay(operation))

    def _find_or_create(self, operation: Claim | Reset, checkpoint: int, head: int) -> GroupState:
        """Return a group's state, creating it if necessary."""
        key = (operation.context, operation.group)
        state = self._states.get(key)
        if state is None:
            if limit := self._reached_limit(operation):
                raise RefusedError(Code.TOO_LARGE, f"{limit}; delete one that is not used")
            _check_not_beyond(checkpoint, head)
            state = self._states[key] = GroupState(checkpoint)
        return state

    def _reached_limit(self, operation: Claim | Reset) -> str:
        """Describe the limit that a new group would exceed, or return ""."""
        if operation.counts_by_context and len(self.names(operation.context)) >= GROUPS_MAX:
            return f"{GROUPS_MAX} groups are the limit of a context"
        total_max = PARTITION_GROUPS_MAX if operation.counts_by_context else GROUPS_MAX
        if len(self._states) >= total_max:
            return f"{total_max} groups are the limit of a partition, for all contexts together"
        return ""

    def _parking_room(self, state: GroupState) -> int:
        """Return how many further events a group may park."""
        total = sum(len(each.parked) for each in self._states.values())
        return min(PARKED_MAX - len(state.parked), PARTITION_PARKED_MAX - total)

    def _delete(self, operation: Delete, state: GroupState | None) -> GroupOutcome:
        if state is None:
            return DONE
        if state.owner != NO_MEMBER and state.epoch != operation.from_epoch:
            raise RefusedError(Code.HELD, f"member {state.owner.hex()} has claimed the partition meanwhile")
        del self._states[operation.context, operation.group]
        return GroupOutcome(concerned=1)

    # Checkpoints.

    def rows(self) -> list[GroupRow]:
        """Return the rows of all groups, by context and name."""
        return [GroupRow(*key, self._states[key].pack()) for key in sorted(self._states)]

    def take_rows(self) -> tuple[list[GroupRow], list[GroupKey]]:
        """Return the rows to put into the store and the keys of those to delete, since the last call."""
        changed, self._changed = self._changed, set()
        put = [GroupRow(*key, self._states[key].pack()) for key in sorted(changed) if key in self._states]
        return put, [key for key in sorted(changed) if key not in self._states]


def _check_not_beyond(checkpoint: int, head: int) -> None:
    if checkpoint > head:
        raise RefusedError(Code.BEYOND_HEAD, f"position {checkpoint} is beyond the newest event, {head}")
