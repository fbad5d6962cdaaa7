"""What an operator may ask and do about consumer groups, over all partitions of a context. The command is built on it.

A group is not created: it is there from its first member's first claim, in each partition for itself. What is asked of
a partition in which it was never claimed has no effect there.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rewind import arguments
from rewind.blocking.store import Store
from rewind.core.feed import Now
from rewind.core.group_requests import read_event
from rewind.core.requests import Kind, Place, Request
from rewind.engine.calls import After
from rewind.errors import InvalidArgument
from rewind.events import Event
from rewind.tokens import Origin
from rewind_cluster.client_messages import Code
from rewind_cluster.group_messages import (
    DeleteGroup,
    GroupDone,
    GroupRow,
    GroupsAre,
    ListGroups,
    ListParked,
    MemberRow,
    ParkedAre,
    ParkedRow,
    ReplayParked,
    ResetGroup,
    unpack_rows_of,
)
from rewind_cluster.wire import Frame

Frames = Sequence[Frame]
CLASHES = frozenset({Code.HELD})  # another claim was under way at the moment


@dataclass(frozen=True, slots=True)
class Listing:
    """The groups with a state in one partition; members, where it coordinates the one that was asked for."""

    groups: list[GroupRow]
    members: list[MemberRow]


@dataclass(frozen=True, slots=True)
class ParkedPage:
    """Parked events of one partition, ascending, and whether there are more."""

    rows: list[ParkedRow]
    more: bool


def list_groups(origin: Origin, partition: int, group: str | None, timeout_us: int) -> Request:
    """Return a request for the groups in one partition, all or one, a `Listing`."""

    def accept(message: GroupsAre, _: Frames) -> Listing:
        return Listing(unpack_rows_of(GroupRow, message.groups), unpack_rows_of(MemberRow, message.members))

    return Request(
        f"listing groups (partition {partition})",
        timeout_us,
        lambda number, deadline_us: ListGroups(number, partition, origin.context, group, deadline_us),
        GroupsAre,
        accept,
        place=Place.LEADER,
        partition=partition,
    )


def list_parked(origin: Origin, partition: int, group: str, timeout_us: int, *, after: int, count_max: int) -> Request:
    """Return a request for parked events of one partition, a `ParkedPage`; empty where the group has no state."""

    def accept(message: ParkedAre, _: Frames) -> ParkedPage:
        return ParkedPage(unpack_rows_of(ParkedRow, message.parked), message.more)

    return Request(
        f"listing the parked events of group {group!r} (partition {partition})",
        timeout_us,
        lambda number, deadline_us: ListParked(number, partition, origin.context, group, after, count_max, deadline_us),
        ParkedAre,
        accept,
        place=Place.LEADER,
        partition=partition,
    )


def reset_group(origin: Origin, partition: int, group: str, timeout_us: int, *, checkpoint: int) -> Request:
    """Return a request to put a group's checkpoint elsewhere in one partition."""
    return _change(
        f"resetting group {group!r} (partition {partition})",
        partition,
        timeout_us,
        lambda number, deadline_us: ResetGroup(number, partition, origin.context, group, checkpoint, deadline_us),
        patient_with=CLASHES,
    )


def delete_group(origin: Origin, partition: int, group: str, timeout_us: int) -> Request:
    """Return a request to forget a group in one partition."""
    return _change(
        f"deleting group {group!r} (partition {partition})",
        partition,
        timeout_us,
        lambda number, deadline_us: DeleteGroup(number, partition, origin.context, group, deadline_us),
    )


def replay_parked(
    origin: Origin, partition: int, group: str, timeout_us: int, *, positions: Sequence[int] | None, discard: bool
) -> Request:
    """Return a request to replay, or discard, parked events of one partition; `positions`: None for all."""

    def make(number: int, deadline_us: int) -> ReplayParked:
        wanted = None if positions is None else list(positions)
        return ReplayParked(number, partition, origin.context, group, wanted, discard, deadline_us)

    what = "discarding" if discard else "replaying"
    text = f"{what} parked events of group {group!r} (partition {partition})"
    return _change(text, partition, timeout_us, make, patient_with=CLASHES)


def _change(
    text: str, partition: int, timeout_us: int, make: Any, patient_with: frozenset[int] = frozenset()
) -> Request:
    def accept(message: GroupDone, _: Frames) -> int:
        return message.count

    return Request(
        text,
        timeout_us,
        make,
        GroupDone,
        accept,
        place=Place.LEADER,
        partition=partition,
        kind=Kind.WRITE,
        patient_with=patient_with,
    )


PARKED_PAGE = 100  # that are read at once: a few megabytes at the worst


@dataclass(frozen=True, slots=True)
class GroupState:
    """Where a group stands: a row for each partition in which it has a state, and its members."""

    name: str
    partitions: Mapping[int, GroupRow]
    members: list[MemberRow]

    @property
    def lag(self) -> int:
        """How many events are not settled, where it has a state."""
        return sum(row.lag for row in self.partitions.values())

    def total(self, column: str) -> int:
        """Return the sum of a column."""
        return sum(getattr(row, column) for row in self.partitions.values())


@dataclass(frozen=True, slots=True)
class ParkedEvent:
    """A parked event."""

    event: Event
    attempts: int
    reason: str
    replaying: bool


class GroupOperator(Store):
    """A store whose context's groups can be operated.

    Raises `InvalidArgument`, where there is no such group, too; `DeadlineExceeded`; and of what changes something
    `Unavailable` and `OutcomeUnknown`.
    """

    def group_states(self) -> list[GroupState]:
        """Return all groups, by name, without their members."""
        found: dict[str, dict[int, GroupRow]] = {}
        for partition, listing in self._list_groups(None).items():
            for row in listing.groups:
                found.setdefault(row.group, {})[partition] = row
        return [GroupState(name, found[name], []) for name in sorted(found)]

    def group_state(self, name: str) -> GroupState:
        """Return one group."""
        checked = arguments.check_group(name)
        listings = self._list_groups(checked)
        rows = {partition: row for partition, listing in listings.items() for row in listing.groups}
        members = [member for listing in listings.values() for member in listing.members]
        if not rows and not members:
            raise InvalidArgument(f"the context has no group {name!r}: look at `rewind group list`")
        return GroupState(name, rows, members)

    def reset_group(self, name: str, after: After | Now) -> bool:
        """Put a group's checkpoint elsewhere, in all partitions; make the group, and return True, if there is none.

        Its members go on from there. Parked events up to there stay parked.
        """
        checked = arguments.check_group(name)
        beginning = self._calls.subscribe(after, None, "", None)
        is_new = not any(listing.groups or listing.members for listing in self._list_groups(checked).values())
        for partition, newest in self._ask_all(dict(beginning.wanted())).items():
            beginning.accept(partition, newest)
        origin, timeout_us = self._calls.origin, self._calls.timeout_us
        self._ask_all(
            {
                partition: reset_group(origin, partition, checked, timeout_us, checkpoint=position)
                for partition, position in beginning.positions().items()
            }
        )
        return is_new

    def delete_group(self, name: str) -> None:
        """Forget a group that has no members."""
        state = self.group_state(name)
        self._ask_all(
            {
                partition: delete_group(self._calls.origin, partition, name, self._calls.timeout_us)
                for partition in state.partitions
            }
        )

    def replay_parked(
        self, name: str, positions: Mapping[int, Collection[int]] | None, *, discard: bool = False
    ) -> int:
        """Have parked events delivered once more, or discard them, and return how many.

        `positions`: which, by partition; None for all. Those that are not parked are passed over.
        """
        state = self.group_state(name)
        wanted = {
            partition: None if positions is None else sorted(positions.get(partition, ()))
            for partition in state.partitions
        }
        origin, timeout_us = self._calls.origin, self._calls.timeout_us
        counts = self._ask_all(
            {
                partition: replay_parked(origin, partition, name, timeout_us, positions=chosen, discard=discard)
                for partition, chosen in wanted.items()
                if chosen is None or chosen
            }
        )
        return sum(counts.values())

    def parked_events(self, name: str) -> Iterator[ParkedEvent]:
        """Yield the parked events, partition by partition, in order."""
        for partition in sorted(self.group_state(name).partitions):
            after, more = 0, True
            while more:
                page = self._parked_page(partition, name, after)
                yield from self._read_parked(partition, page.rows)
                more = page.more and bool(page.rows)
                after = page.rows[-1].position if page.rows else after

    def _parked_page(self, partition: int, name: str, after: int) -> ParkedPage:
        request = list_parked(
            self._calls.origin, partition, name, self._calls.timeout_us, after=after, count_max=PARKED_PAGE
        )
        page: ParkedPage = self._ask_all({partition: request})[partition]
        return page

    def _read_parked(self, partition: int, rows: list[ParkedRow]) -> Iterator[ParkedEvent]:
        requests = {
            row.position: read_event(self._calls.origin, partition, row.position, self._calls.timeout_us)
            for row in rows
        }
        events: dict[int, Event] = self._ask_all(requests)
        for row in rows:
            yield ParkedEvent(events[row.position], row.attempts, row.reason, row.replaying)

    def _list_groups(self, name: str | None) -> dict[int, Listing]:
        origin, timeout_us = self._calls.origin, self._calls.timeout_us
        return self._ask_all(
            {partition: list_groups(origin, partition, name, timeout_us) for partition in self._calls.partitions}
        )

    def _ask_all(self, requests: Mapping[int, Request]) -> dict[int, Any]:
        """Make all requests at once and return their results."""
        return dict(self._engine.ask_all(requests.items()))
