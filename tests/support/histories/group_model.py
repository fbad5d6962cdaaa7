"""A reference model of consumer group state, independent of the node's `group_state` and kept position by position.

The final log determines which claims were granted, in what order, and which settlements count: those with the newest
epoch, until it is released or reset. All other group checks compare with this model. A `GrantedClaim` is the record of
one granted claim.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from msgspec.structs import astuple, replace

from histories.logs import SIBLING, GroupView, GroupViews, StoredEntry
from rewind_cluster.group_records import Claim, Delete, Operation, Prune, Replay, Reset, Settle
from rewind_cluster.protocol.group_messages import (
    GROUPS_MAX,
    PARKED_MAX,
    PARTITION_GROUPS_MAX,
    PARTITION_PARKED_MAX,
    Backlog,
    Waits,
)

Key = tuple[int, str]  # context and group


@dataclass(slots=True)
class GrantedClaim:
    """One granted claim: its initial state and everything that happened under it.

    `checkpoint`, `settled`, `failed`: the initial state. `parks`: the positions that it parked. `usurped`: the epoch of
    the owner that it replaced without a release, 0 for none. `end`: the index at which it ended, None for the newest;
    `ended_by`: that operation. `settles`: the valid settlements, with their indexes; `acked`, `replayed`: the positions
    that they settle; `newly`: `acked` by settlement. `backlogged`: the positions in backlogs at its start.
    `given_back`: for each position that then awaited redelivery, the epoch of its nack.
    """

    epoch: int
    claim: Claim
    checkpoint: int
    settled: frozenset[int]
    failed: dict[int, int]
    replaced: int
    backlogged: frozenset[int] = frozenset()
    given_back: dict[int, int] = field(default_factory=dict)
    newly: list[set[int]] = field(default_factory=list)
    settles: list[tuple[int, Settle]] = field(default_factory=list)
    acked: set[int] = field(default_factory=set)
    parks: set[int] = field(default_factory=set)
    replayed: set[int] = field(default_factory=set)
    end: int | None = None
    ended_by: Operation | None = None

    @property
    def released(self) -> bool:
        """Whether its member has released it."""
        return isinstance(self.ended_by, Settle)

    def had_settled(self, position: int) -> bool:
        """Return whether a position was settled when it began."""
        return (position <= self.checkpoint or position in self.settled) and position not in self.backlogged


@dataclass(slots=True)
class Group:
    """A group's state. `settled`: the settled positions after `base`, apart from those in `backlogs`."""

    base: int
    owner: str = ""
    epoch: int = 0
    max_attempts: int = 0
    settled: set[int] = field(default_factory=set)
    failed: dict[int, tuple[int, bool]] = field(default_factory=dict)
    parked: dict[int, tuple[int, int]] = field(default_factory=dict)
    backlogs: list[Backlog] = field(default_factory=list)
    sequence: int = 0
    blocked_below: int = 0
    given_back: dict[int, int] = field(default_factory=dict)
    delayed_replays: set[int] = field(default_factory=set)

    @property
    def firsts(self) -> set[int]:
        """The first positions of backlogs, where the owner has named them."""
        return {backlog.position for backlog in self.backlogs if backlog.exact}

    def record_waits(self, waits: Waits | None) -> None:
        """Record the owner's report of events that await redelivery, unless a newer one is recorded."""
        if waits is None or waits.sequence <= self.sequence:
            return
        self.sequence, self.blocked_below = waits.sequence, waits.blocked_below
        if waits.backlogs is not None:
            self.backlogs = list(waits.backlogs)
        for position, delay_us in map(astuple, waits.delays):
            (self.delayed_replays.add if delay_us else self.delayed_replays.discard)(position)

    def park(self, position: int, attempts: int) -> None:
        """Park a position. A backlog that begins with it continues with the next version."""
        self.parked[position] = (attempts, 0)
        for backlog in [each for each in self.backlogs if each.exact and each.position == position]:
            self.backlogs.remove(backlog)
            if backlog.version < backlog.last_version:
                self.backlogs.append(replace(backlog, version=backlog.version + 1, position=position + 1, exact=False))

    def is_settled(self, position: int) -> bool:
        """Return whether a position needs no delivery."""
        return (position <= self.base or position in self.settled) and position not in self.firsts

    @property
    def checkpoint(self) -> int:
        """The position up to which all are settled."""
        while self.base + 1 in self.settled:
            self.base += 1
            self.settled.remove(self.base)
        return self.base

    def settle(self, positions: Iterable[int]) -> None:
        """Mark positions as settled."""
        self.settled.update(position for position in positions if position > self.base)
        self.failed = {each: failures for each, failures in self.failed.items() if not self.is_settled(each)}

    def charge(self, head: int, *, may_park: bool) -> None:
        """Count a failed attempt against the event that may have crashed the vanished owner."""
        waiting = {position for position, (_, waits) in self.failed.items() if waits}
        positions = sorted({*range(self.base + 1, head + 1), *self.firsts})
        positions = [each for each in positions if each >= self.blocked_below or each in self.failed]
        suspect = next((each for each in positions if not self.is_settled(each) and each not in waiting), None)
        if suspect is not None:
            attempts = self.failed.get(suspect, (0, False))[0] + 1
            if attempts >= self.max_attempts and may_park:
                self.park(suspect, attempts)
                self.settle([suspect])
            else:
                self.failed[suspect] = (attempts, False)
        replaying = min(
            {position for position, (_, replay) in self.parked.items() if replay} - self.delayed_replays, default=None
        )
        if replaying is not None:
            attempts, replay = self.parked[replaying]
            self.parked[replaying] = (attempts, 0 if replay >= self.max_attempts else replay + 1)

    def view(self) -> GroupView:
        """Return the state in the form in which replicas are compared."""
        checkpoint = self.checkpoint
        spans: list[tuple[int, int]] = []
        for position in sorted(self.settled):
            joins = spans and spans[-1][1] + 1 == position
            spans[-1:] = [(spans[-1][0], position)] if joins else [*spans[-1:], (position, position)]
        failed, parked = dict(sorted(self.failed.items())), dict(sorted(self.parked.items()))
        return GroupView(
            checkpoint,
            self.owner,
            self.epoch,
            self.max_attempts,
            tuple(spans),
            failed,
            parked,
            tuple(sorted(self.backlogs)),
        )


class GroupModel:
    """All groups of one partition. `views` holds snapshots of them at the log indexes in `looks`."""

    def __init__(self, entries: Sequence[StoredEntry], looks: Iterable[int]) -> None:
        self.reigns: dict[Key, dict[int, GrantedClaim]] = {}  # by epoch
        self.operations: dict[Key, list[Operation]] = {}  # all in the log, valid or not
        self.views: dict[int, GroupViews] = {}
        self.skipping: set[Reset] = set()  # the resets that have created a group, or passed an unsettled event
        self._groups: dict[Key, Group] = {}
        self._heads: Counter[int] = Counter()
        self._positions: dict[tuple[int, str, int], int] = {}  # by context, stream and version
        wanted = set(looks)
        self._snapshot(0, wanted)
        for entry in entries:
            for append in entry.appends:
                for version in range(append.first_version, append.first_version + len(append.ids)):
                    self._heads[entry.context] += 1
                    self._positions[entry.context, append.stream, version] = self._heads[entry.context]
            for logged in entry.groups:
                operation = _as_sent(logged)
                key = (operation.context, operation.group)
                self.operations.setdefault(key, []).append(operation)
                if key in self._groups or not self._is_over_limit(logged):
                    self._apply(key, entry.index, operation)
            self._snapshot(entry.index, wanted)

    def _is_over_limit(self, operation: Operation) -> bool:
        """Return whether an operation may not create a group."""
        if not getattr(operation, "counts_by_context", False):
            return len(self._groups) >= GROUPS_MAX
        contexts = [context for context, _ in self._groups]
        return contexts.count(operation.context) >= GROUPS_MAX or len(contexts) >= PARTITION_GROUPS_MAX

    def _room(self, group: Group) -> int:
        """Return how many further events a group may park."""
        of_others = sum(len(each.parked) for each in self._groups.values() if each is not group)
        return min(PARKED_MAX, PARTITION_PARKED_MAX - of_others) - len(group.parked)

    def _snapshot(self, index: int, wanted: set[int]) -> None:
        if index in wanted:
            self.views[index] = {key: group.view() for key, group in sorted(self._groups.items())}

    def reign(self, key: Key, epoch: int) -> GrantedClaim | None:
        """Return the claim that was granted with this epoch, or None."""
        return self.reigns.get(key, {}).get(epoch)

    def _apply(self, key: Key, index: int, operation: Operation) -> None:
        group = self._groups.get(key)
        if isinstance(operation, Claim):
            self._claim(key, index, operation, group)
        elif isinstance(operation, Reset):
            self._reset(key, index, operation, group)
        elif group is None:
            return
        elif isinstance(operation, Settle):
            self._settle(key, index, operation, group)
        elif isinstance(operation, Delete):
            if not group.owner or group.epoch == operation.from_epoch:
                self._end(key, group.epoch, index, operation)
                del self._groups[key]
        elif isinstance(operation, Prune):
            self._end(key, group.epoch, index, operation)
            self._prune(key[0], index, group)
        else:
            _replay(group, operation)

    def _prune(self, context: int, index: int, group: Group) -> None:
        """Keep only the state of this partition's own events, whatever the leader's record lists."""
        own = {
            position: stream
            for (other, stream, _), position in self._positions.items()
            if other == context and stream != SIBLING
        }
        group.failed = {position: each for position, each in group.failed.items() if position in own}
        group.parked = {position: each for position, each in group.parked.items() if position in own}
        group.backlogs = [backlog for backlog in group.backlogs if backlog.stream in own.values()]
        group.owner, group.epoch = "", index

    def _backlogged(self, key: Key, group: Group) -> set[int]:
        return {
            self._positions.get((key[0], backlog.stream, version), 0)
            for backlog in group.backlogs
            for version in range(backlog.version, backlog.last_version + 1)
        }

    def _end(self, key: Key, epoch: int, index: int, operation: Operation) -> None:
        reign = self.reign(key, epoch)
        if reign is not None and reign.end is None:
            reign.end, reign.ended_by = index, operation

    def _claim(self, key: Key, index: int, claim: Claim, group: Group | None) -> None:
        head = self._heads[key[0]]
        if group is None:
            if claim.start > head:
                return
            group = self._groups[key] = Group(claim.start)
        member = claim.member.hex()
        vanished = group.owner not in ("", member)
        if vanished and group.epoch != claim.from_epoch:
            return
        replaced = group.epoch if vanished else 0
        self._end(key, group.epoch, index, claim)
        group.owner, group.epoch, group.max_attempts = member, index, claim.max_attempts
        if vanished:
            group.charge(head, may_park=self._room(group) > 0)
        group.failed = {position: (attempts, True) for position, (attempts, _) in group.failed.items()}
        group.sequence = group.blocked_below = 0
        failed = {position: attempts for position, (attempts, _) in group.failed.items()}
        checkpoint = group.checkpoint
        self.reigns.setdefault(key, {})[index] = GrantedClaim(
            index,
            claim,
            checkpoint,
            frozenset(group.settled),
            failed,
            replaced,
            frozenset(self._backlogged(key, group)),
            dict(group.given_back),
        )

    def _settle(self, key: Key, index: int, settle: Settle, group: Group) -> None:
        if settle.epoch != group.epoch or not (group.owner or settle.release):
            return
        acked = {position for first, last in settle.settled for position in range(first, last + 1)}
        named = [*acked, *(each.position for each in settle.attempts), *(park.position for park in settle.parks)]
        if max(named, default=0) > self._heads[key[0]]:
            return
        before = self._backlogged(key, group)
        group.record_waits(settle.waits)
        newly = (acked | before) - self._backlogged(key, group)
        parks = {
            park.position: park
            for park in settle.parks
            if park.position in group.parked or not group.is_settled(park.position)
        }
        for position in [each for each in parks if each not in group.parked][self._room(group) :]:
            del parks[position]
        for position, attempts, waiting in map(astuple, settle.attempts):
            if group.failed.get(position, (0, False))[0] <= attempts and not group.is_settled(position):
                group.failed[position] = (attempts, waiting)
                group.given_back[position] = settle.epoch if waiting else 0
        for position, park in parks.items():
            group.park(position, park.attempts)
        group.settle(acked | parks.keys())
        for position in settle.replayed:
            group.parked.pop(position, None)
        group.delayed_replays &= {position for position, (_, replay) in group.parked.items() if replay}
        reign = self.reign(key, settle.epoch)
        if reign is not None:  # else it names the epoch of a reset, which is nobody's claim
            reign.settles.append((index, settle))
            reign.newly.append(newly)
            reign.acked |= newly
            reign.parks |= parks.keys()
            reign.replayed.update(settle.replayed)
        if settle.release:
            group.owner = ""
            self._end(key, settle.epoch, index, settle)

    def _reset(self, key: Key, index: int, reset: Reset, group: Group | None) -> None:
        if reset.checkpoint > self._heads[key[0]]:
            return
        if group is None or min({group.checkpoint + 1, *self._backlogged(key, group)} - {0}) <= reset.checkpoint:
            self.skipping.add(reset)
        parked = {} if group is None else group.parked
        if group is not None:
            self._end(key, group.epoch, index, reset)
        kept = {position: each for position, each in parked.items() if position <= reset.checkpoint}
        most = 0 if group is None else group.max_attempts
        self._groups[key] = Group(reset.checkpoint, epoch=index, max_attempts=most, parked=kept)


def _as_sent(logged: Operation) -> Operation:
    """Return an operation without the time and the rule for limits, which its leader has added."""
    if isinstance(logged, Claim | Reset):
        return logged._replace(counts_by_context=False)
    return logged._replace(time_us=0) if isinstance(logged, Settle) else logged


def _replay(group: Group, replay: Replay) -> None:
    chosen = list(group.parked) if replay.positions is None else group.parked.keys() & set(replay.positions)
    for position in chosen:
        group.delayed_replays.discard(position)
        if replay.discard:
            del group.parked[position]
        else:
            group.parked[position] = (group.parked[position][0], 1)
