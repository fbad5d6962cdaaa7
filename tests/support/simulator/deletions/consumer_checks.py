"""The checks of subscriptions and consumer groups in a context with deletions, against the uncompacted log.

A *ceiling* is the partition's commit index when a consumer saw something. No later deletion can explain what it saw.

* A consumer gets events as they were logged, or as a committed erasure of them or their fields has left them.
* It gets no content that was erased, deleted or had expired by the *floor*: the commit index some seconds before.
* A subscription gets each event once and in order, across its restarts. It misses one only if that was deleted, or if
  it has expired and the subscription got `EventsDeleted` or skips expired events. It gets that error only then.
* That includes a subscription to one stream that resumes from a checkpoint or a version. But if the stream has begun
  again and has reached that version, the version names the new event, and the subscription continues after that.
  Its first checkpoint is not before the version's position, unless that event was deleted or may have expired.
* An ordered subscription gets the events of all partitions in the order of their timestamps.
* Pages of `read_all` are checked as one subscription.
* A group gets a stream's event only after it has settled the earlier ones. Its checkpoint passes no unsettled event.
  The same exceptions apply.
* A deletion that is not forced removes no event that a group has yet to settle.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

from histories.deletion_model import Lifetime
from histories.tag_model import ModelQuery
from histories.uncompacted import LoggedEvent

from rewind.events import Event
from rewind.tokens import parse_token
from simulator.deletions.call_checks import Write
from simulator.findings import (
    FALSELY_OVERTAKEN,
    GROUP_MISSES,
    OUTDATED_COPY,
    SUBSCRIPTION_MISSES,
    WRONG_DELIVERY,
    Finding,
)

Lifetimes = Mapping[int, Mapping[int, Lifetime]]  # by partition and position


class Step(NamedTuple):
    """A subscription's progress to a position: by an event, by its checkpoint, or by that of an `EventsDeleted`."""

    partition: int
    position: int
    ceiling: int
    event: Event | None = None
    is_told: bool = False
    floor: int = 0


@dataclass(slots=True)
class SubscriptionHistory:
    """The record of a subscription. `errors` has the number of steps before each `EventsDeleted`, and its text.

    `resumed_after` has the event whose version it resumed from, by the number of steps before that, and `resumed_at`
    the position that was found for it. `unplaced` has the events for which that was 0, each with the ceiling then.
    `start_ceilings` are the ceilings when `starts` were found.
    """

    name: str
    context: int
    arguments: Mapping[str, Any]
    starts: dict[int, int] = field(default_factory=dict)
    steps: list[Step] = field(default_factory=list)
    errors: list[tuple[int, str]] = field(default_factory=list)
    resumed_after: dict[int, Event] = field(default_factory=dict)
    resumed_at: dict[int, int] = field(default_factory=dict)
    unplaced: list[tuple[Event, int]] = field(default_factory=list)
    start_ceilings: dict[int, int] = field(default_factory=dict)

    def is_placement(self, number: int) -> bool:
        """Return whether a step is the first checkpoint after resuming from a version, with the position found."""
        position = self.resumed_at.get(number)
        return bool(position) and not self.steps[number].event and self.steps[number].position == position

    def reach(self, checkpoint: str, ceiling: Callable[[int], int], *, is_told: bool = False) -> None:
        """Record a checkpoint. `ceiling` returns a partition's."""
        for partition, position in parse_token("checkpoint", checkpoint)[1].items():
            self.steps.append(Step(partition, position, ceiling(partition), is_told=is_told))

    def wants(self, event: LoggedEvent) -> bool:
        """Return whether an event matches the filter."""
        types, stream = self.arguments["types"], self.arguments["stream"]
        if query := self.arguments.get("query"):
            return ModelQuery(query, self.arguments["prefix"]).selects(event)
        return (types is None or event.type in types) and stream in ("", event.stream)


class Delivery(NamedTuple):
    """An event that a member has received, or that it has settled: acknowledged or parked."""

    event: Event
    ceiling: int
    is_settlement: bool
    floor: int = 0


@dataclass(slots=True)
class GroupHistory:
    """The record of all members of a group. Its dictionaries are by partition.

    `starts`: the group began at this position or before. `claimed_us`: it has existed since then. `checkpoints`: the
    last that were seen. `errors`: the ceilings at each `EventsDeleted`, and its text.
    """

    context: int
    group: str
    may_skip: bool = False
    starts: dict[int, int] = field(default_factory=dict)
    claimed_us: dict[int, int] = field(default_factory=dict)
    checkpoints: dict[int, int] = field(default_factory=dict)
    deliveries: list[Delivery] = field(default_factory=list)
    errors: list[tuple[dict[int, int], str]] = field(default_factory=list)

    def joined(self, starts: Mapping[int, int]) -> None:
        """Record a member's start positions, which count only where the group does not exist yet."""
        for partition in starts.keys() - self.claimed_us.keys():
            self.starts[partition] = max(starts[partition], self.starts.get(partition, 0))


def _check_event(name: str, event: Event, floor: int, ceiling: int, lifetimes: Lifetimes) -> Iterator[Finding]:
    lifetime = lifetimes[event.partition].get(event.position)
    got = event.stream, event.version, event.timestamp, event.type, event.packed_id, event.data, event.packed_metadata
    if lifetime is None or lifetime.logged > ceiling:
        yield Finding(WRONG_DELIVERY, f"{name} got {event}, which was not committed")
    elif got not in lifetime.forms(0, ceiling):
        yield Finding(WRONG_DELIVERY, f"{name} got {event} in place of {lifetime}")
    elif lifetime.is_missing(floor, or_expired=True) or got not in lifetime.forms(floor, ceiling):
        yield Finding(OUTDATED_COPY, f"{name} got {event} long after index {floor}, although it is {lifetime}")


def check_subscription(history: SubscriptionHistory, lifetimes: Lifetimes, *, has_policy: bool) -> Iterator[Finding]:
    """Check a subscription. `has_policy`: whether its context has had a retention policy in this cluster."""
    name, arguments, positions = history.name, history.arguments, dict(history.starts)
    yield from _check_start(history, lifetimes, has_policy=has_policy)
    # A subscription to one stream starts at that stream's oldest event, so it skips what has expired before that.
    may_skip = arguments["skip_expired"] or bool(arguments["stream"])
    for number, step in enumerate(history.steps):
        own, last = lifetimes[step.partition], step.position - bool(step.event)
        if history.is_placement(number) and last < positions[step.partition]:
            # The subscription before this one had passed events of other streams. This one begins at its version.
            positions[step.partition] = history.resumed_after[number].position
        if last < positions[step.partition] or (last and last not in own):
            yield Finding(WRONG_DELIVERY, f"{name} goes from position {positions[step.partition]} to {step}")
            return
        if resumed := history.resumed_after.get(number):
            positions[step.partition] = max(positions[step.partition], _position_named(resumed, own, last))
        for each in (own[position] for position in range(positions[step.partition] + 1, last + 1)):
            is_wanted = history.wants(each.at(step.ceiling))  # An erasure removes the tags.
            if is_wanted and not each.is_missing(step.ceiling, or_expired=may_skip or step.is_told):
                yield Finding(SUBSCRIPTION_MISSES, f"{name} skips {each} with {step}")
        positions[step.partition] = step.position
        may_skip = arguments["skip_expired"]
        if step.event:
            yield from _check_event(name, step.event, step.floor, step.ceiling, lifetimes)
            if step.position in own and not history.wants(
                own[step.position].event._replace(metadata=step.event.packed_metadata)
            ):
                yield Finding(WRONG_DELIVERY, f"{name} got {step.event}, which its filter excludes")
    yield from _check_order(history)
    yield from _check_errors(history, lifetimes)


def _check_start(history: SubscriptionHistory, lifetimes: Lifetimes, *, has_policy: bool) -> Iterator[Finding]:
    name, arguments, positions = history.name, history.arguments, history.starts
    skipped = [lifetimes[partition][position] for partition, position in positions.items() if position]
    if arguments["after"] == "oldest" and not has_policy and any(each.expired == each.NEVER for each in skipped):
        yield Finding(SUBSCRIPTION_MISSES, f"{name} starts at {positions}, although no event is due")
    for partition, ceiling in history.start_ceilings.items() if arguments["after"] == "oldest" else ():
        for each in (lifetimes[partition][position + 1] for position in range(positions[partition])):
            if arguments["stream"] and history.wants(each.event) and not each.is_missing(ceiling, or_expired=True):
                yield Finding(SUBSCRIPTION_MISSES, f"{name} starts at {positions}, beyond {each}")
    for event, ceiling in history.unplaced:
        own = lifetimes[event.partition]
        if own[event.position].removed > ceiling and not _is_unverifiable(event, own):
            yield Finding(WRONG_DELIVERY, f"{name} resumes after {event}, and its checkpoint is position 0")


def _check_order(history: SubscriptionHistory) -> Iterator[Finding]:
    name, arguments = history.name, history.arguments
    keys = [(step.event.timestamp, step.partition) for step in history.steps if step.event and arguments["ordered"]]
    for before, after in pairwise(keys):
        if after <= before:
            yield Finding(WRONG_DELIVERY, f"{name} is ordered, and got timestamp and partition {after} after {before}")


def _position_named(event: Event, own: Mapping[int, Lifetime], last: int) -> int:
    """Return the last position up to `last` whose event has the same stream and version as another."""
    same = (each for each in own.values() if (each.event.stream, each.event.version) == (event.stream, event.version))
    return max(each.position for each in same if each.position <= last)


def _is_unverifiable(event: Event, own: Mapping[int, Lifetime]) -> bool:
    """Return whether a node may be unable to rule out that events have expired after the version of this one."""
    later = (each for each in own.values() if each.event.stream == event.stream and each.position > event.position)
    # A replica that was fed a compacted log does not know why events are missing.
    is_truncated = own[1].expired < Lifetime.NEVER and any(each.removed_by for each in later)
    return is_truncated or own[event.position].expired < Lifetime.NEVER


def _check_errors(history: SubscriptionHistory, lifetimes: Lifetimes) -> Iterator[Finding]:
    for count, text in history.errors:
        positions = history.starts | {step.partition: step.position for step in history.steps[:count]}
        following = (lifetimes[partition].get(position + 1) for partition, position in positions.items())
        is_justified = any(each and each.expired < each.NEVER for each in following)
        is_placed = history.is_placement(count - 1)  # That step may lie between the resumption and the error.
        if resumed := history.resumed_after.get(count) or (is_placed and history.resumed_after.get(count - 1)):
            is_justified |= _is_unverifiable(resumed, lifetimes[resumed.partition])
        if history.arguments["skip_expired"] or not is_justified:
            yield Finding(FALSELY_OVERTAKEN, f"{history.name} at {positions} was told that {text}")


class GroupChecks:
    """The checks of one group."""

    def __init__(self, history: GroupHistory, lifetimes: Lifetimes) -> None:
        self._history = history
        self._lifetimes = lifetimes
        self._name = f"group {history.group}"
        self._settled: dict[tuple[int, int], int] = {}  # the ceiling at each event's first settlement

    def check(self, writes: Mapping[int, Sequence[Write]]) -> Iterator[Finding]:
        """Check all rules. `writes` are by partition."""
        history, lifetimes = self._history, self._lifetimes
        yield from self._check_deliveries()
        for partition, checkpoint in history.checkpoints.items():
            for each in self._unsettled(partition, checkpoint, Lifetime.NEVER - 1):
                yield Finding(GROUP_MISSES, f"{self._name} has passed {each} of partition {partition}")
        for partition in history.claimed_us:
            yield from self._check_unforced_deletions(partition, writes[partition])
        for ceilings, text in history.errors:
            if not any(each.expired <= ceilings[number] for number, own in lifetimes.items() for each in own.values()):
                yield Finding(FALSELY_OVERTAKEN, f"nothing had expired, and a member was told that {text}")

    def _unsettled(self, partition: int, last: int, ceiling: int) -> Iterator[Lifetime]:
        """Yield the events up to a position that the group had to settle, and had not settled by a log index."""
        for position in range(self._history.starts[partition] + 1, last + 1):
            each = self._lifetimes[partition][position]
            is_settled = self._settled.get((partition, position), Lifetime.NEVER) <= ceiling
            if not is_settled and not each.is_missing(ceiling, or_expired=self._history.may_skip):
                yield each

    def _check_deliveries(self) -> Iterator[Finding]:
        for event, ceiling, is_settlement, floor in self._history.deliveries:
            if is_settlement:
                self._settled.setdefault((event.partition, event.position), ceiling)
                continue
            yield from _check_event(self._name, event, floor, ceiling, self._lifetimes)
            for each in self._unsettled(event.partition, event.position - 1, ceiling):
                if each.event.stream == event.stream:
                    yield Finding(WRONG_DELIVERY, f"{self._name} got {event} before it had settled {each}")

    def _check_unforced_deletions(self, partition: int, writes: Sequence[Write]) -> Iterator[Finding]:
        own, claimed_us = self._lifetimes[partition].values(), self._history.claimed_us[partition]
        unforced = {each.ids[0] for each in writes if each.unforced_us is not None and each.unforced_us > claimed_us}
        for tombstone in (each for each in own if each.event.id in unforced):
            for each in self._unsettled(partition, tombstone.position - 1, tombstone.logged - 1):
                if each.removed_by == tombstone.position:
                    yield Finding(GROUP_MISSES, f"{tombstone} was not forced, and {self._name} had not settled {each}")
