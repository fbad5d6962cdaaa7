"""The state of one consumer group in one partition: its owner, and its settled, failed and parked positions.

A position is *settled* once its event is acknowledged or *parked* (dead-lettered). All positions up to the *checkpoint*
are settled.

Only logged operations change the state, so it is the same on all replicas at the same applied index. An operation takes
effect as a whole, or raises `RefusedError` and changes nothing.

Invariants: settled ranges are beyond the checkpoint, ascend, and touch neither it nor each other; a failed position is
not settled; a parked position is settled; a delay belongs to a failed position that awaits redelivery, or to a replay.

A failed event blocks the later events of its stream. The consumer may skip those and report their positions as settled,
so that a blocked stream costs one row, however many events queue up, while other streams advance. It records them as a
*backlog*: a range of the stream's versions that it must read again. They are still unsettled, although the checkpoint
or a range covers them. A backlog's `position` is that of its first event if it is `exact`, and otherwise a lower bound.

A *claim* makes a member the group's only consumer in this partition, its *owner*. `head` is always the newest position
of the group's context. A *replay* is one more delivery of a parked event, at an operator's request. `room` is the
number of further events that the group may park.

An owner that released its claim, or had nothing in flight, costs no event an attempt. A replay that keeps crashing its
consumers ends after the claim's maximum of attempts, and the event stays parked with that reason. A new owner gets the
rest of each delay, which a releasing owner reports by its own monotonic clock.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

import msgpack
from msgspec.structs import replace

from rewind_cluster.errors import ClusterError, DamagedError
from rewind_cluster.group_records import Claim, Prune, Replay, Settle
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.group_messages import (
    ATTEMPTS_MAX,
    GROUP_WINDOW,
    NO_MEMBER,
    Backlog,
    Delay,
    Park,
    Waits,
)
from rewind_cluster.wire import ENCODER, Range

VANISHED = "its consumer vanished"  # The reasons that applying gives begin like this, and quote no event.


class RefusedError(ClusterError):
    """An operation is refused and has no effect. `code` and the text are the answer to the client."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code


class Failures(NamedTuple):
    """The failure count of an unsettled position, and whether it waits to be delivered again."""

    attempts: int
    waiting: bool


class Parked(NamedTuple):
    """A parked (dead-lettered) event.

    `replay` is 0 until a replay is requested. It is then 1, and increases with each owner that crashes in the replay.
    """

    attempts: int
    reason: str
    replay: int


class RetryDelay(NamedTuple):
    """A delay, and the time of the nodes' wall clocks at which it started."""

    started_us: int
    delay_us: int

    def left_us(self, time_us: int) -> int:
        """Return the remaining delay: never more than the whole delay, even if the clocks have gone back."""
        return max(0, self.delay_us - max(0, time_us - self.started_us))


@dataclass(slots=True)
class GroupState:
    """One group in one partition. `epoch` is the index of the entry with the newest claim or reset.

    `sequence` and `blocked_below` come from the owner's newest `Waits`, its report of delays and backlogs. `sequence`
    numbers those reports, so that a delayed one is ignored. Unsettled positions below `blocked_below` are queued behind
    a failed event of their stream, so they are not in flight.

    `needs_pruning` is set after a restore has split a partition, while the state still includes the events that went to
    the other (sibling) partitions. It affects no operation.
    """

    checkpoint: int
    owner: bytes = NO_MEMBER
    epoch: int = 0
    max_attempts: int = 0
    settled: list[Range] = field(default_factory=list)
    failed: dict[int, Failures] = field(default_factory=dict)
    parked: dict[int, Parked] = field(default_factory=dict)
    retry_delays: dict[int, RetryDelay] = field(default_factory=dict)
    backlogs: list[Backlog] = field(default_factory=list)
    sequence: int = 0
    blocked_below: int = 0
    needs_pruning: bool = False

    @property
    def replays(self) -> list[int]:
        """The parked positions that are to be delivered once more."""
        return sorted(position for position, parked in self.parked.items() if parked.replay)

    @property
    def settled_count(self) -> int:
        """The number of settled positions beyond the checkpoint."""
        return sum(last - first + 1 for first, last in self.settled)

    @property
    def settled_through(self) -> int:
        """The checkpoint as users see it: no event up to it is in a backlog."""
        return min([self.checkpoint, *(backlog.position - 1 for backlog in self.backlogs)])

    def lag(self, head: int) -> int:
        """Return how many positions up to `head` are not settled."""
        if not self.settled and not self.backlogs:  # Every report asks this of every group.
            return head - self.checkpoint
        in_backlogs = sum(backlog.last_version - backlog.version + 1 for backlog in self.backlogs)
        return min(head - self.checkpoint - self.settled_count + in_backlogs, head - self.settled_through)

    def delays(self, time_us: int) -> list[Delay]:
        """Return the remaining delays of the positions that await redelivery."""
        return [Delay(position, delay.left_us(time_us)) for position, delay in sorted(self.retry_delays.items())]

    def oldest_retry(self, time_us: int) -> tuple[int, int]:
        """Return how often the oldest unsettled event has failed, and the microseconds left until its retry."""
        position = self.settled_through + 1
        failures, delay = self.failed.get(position), self.retry_delays.get(position)
        return failures.attempts if failures else 0, delay.left_us(time_us) if delay else 0

    def is_settled(self, position: int) -> bool:
        """Return whether a position needs no delivery. In a backlog, only the first event's position is known."""
        return _covers(self.checkpoint, self.settled, position) and position not in _backlog_starts(self.backlogs)

    def unsettled_ranges(self, stream: str, head: int) -> list[Range]:
        """Return the ranges of positions in which an event of a stream, if it has one there, is not settled."""
        firsts = [self.checkpoint + 1, *(last + 1 for _, last in self.settled)]
        lasts = [*(first - 1 for first, _ in self.settled), head]
        backlogs = [(backlog.position, head) for backlog in self.backlogs if backlog.stream == stream]
        spans = (span for span in chain(zip(firsts, lasts, strict=True), backlogs) if span[0] <= span[1])
        through, ranges = _union(0, spans)
        return [(1, through), *ranges] if through else ranges

    # Claims.

    def claim(self, claim: Claim, index: int, head: int, room: int) -> None:
        """Grant a claim, unless the partition has an owner other than the one that the leader meant to replace.

        A new owner has nothing in flight, so failed positions wait until it reports that it redelivers them.
        """
        owner_lost = self.owner not in (NO_MEMBER, claim.member)
        if owner_lost and self.epoch != claim.from_epoch:
            raise RefusedError(Code.HELD, f"member {self.owner.hex()} has claimed the partition meanwhile; ask again")
        self.owner, self.epoch, self.max_attempts = claim.member, index, claim.max_attempts
        if owner_lost:
            self._charge_delivery(head, room)
            self._charge_replay()
        self.failed = {position: Failures(failures.attempts, True) for position, failures in self.failed.items()}
        self.sequence = self.blocked_below = 0
        if not claim.knows_waits:
            self._drop_waits()
        self._drop_timers()

    def _drop_waits(self) -> None:
        """Drop the delays and go back to the earliest backlog, because an older member would skip the backlogs."""
        self.retry_delays = {}
        if not self.backlogs:
            return
        first = min(backlog.position for backlog in self.backlogs)
        self.checkpoint, self.backlogs = self.settled_through, []
        self.settled = [(low, min(high, first - 1)) for low, high in self.settled if low < first]
        self.failed = {position: failures for position, failures in self.failed.items() if position <= first}
        self.parked = {position: parked for position, parked in self.parked.items() if position < first}

    def _charge_delivery(self, head: int, room: int) -> None:
        """Count an attempt against the event that may have crashed the lost owner, and park it at the limit.

        Owners do not report first deliveries, so the lowest position in flight is blamed, as a guess. The event then
        awaits redelivery, and is blamed again only if an owner has reported redelivering it. So owners that keep
        crashing before they deliver anything cost an event one attempt at most.
        """
        position = self._lowest_in_flight(head)
        if position is None or (position not in self.failed and len(self.failed) >= GROUP_WINDOW):
            return
        attempts = min(ATTEMPTS_MAX, self.failed.get(position, Failures(0, False)).attempts + 1)
        if attempts >= self.max_attempts and room > 0:
            self._park(Park(position, attempts, f"{VANISHED}; {attempts} attempts in all"))
            self._settle([(position, position)])
        else:
            self.failed[position] = Failures(attempts, False)

    def _lowest_in_flight(self, head: int) -> int | None:
        """Return the lowest unsettled position that was not waiting for redelivery, or None."""
        redelivering = [position for position, failures in self.failed.items() if not failures.waiting]
        backlog_starts = [
            each for each in _backlog_starts(self.backlogs) if each >= self.blocked_below and each not in self.failed
        ]
        return min((*redelivering, *backlog_starts, *self._lowest_uncovered(head)), default=None)

    def _lowest_uncovered(self, head: int) -> list[int]:
        """Return the lowest position in flight that no settled range covers, as a list of one or none."""
        position = max(self.checkpoint + 1, self.blocked_below)
        # Search the space before each settled range. A last, imaginary range extends the search to `head`.
        for first, last in (*self.settled, (head + 1, head + 1)):
            while position < first:
                if position not in self.failed or not self.failed[position].waiting:
                    return [position]
                position += 1
            position = max(position, last + 1)
        return []

    def _charge_replay(self) -> None:
        """Count a lost owner against the lowest replay, and cancel that replay at the attempt limit."""
        delayed = {position for position, delay in self.retry_delays.items() if delay.delay_us}
        position = next((each for each in self.replays if each not in delayed), None)
        if position is None:
            return
        parked = self.parked[position]
        if parked.replay >= self.max_attempts:
            reason = f"{VANISHED} {parked.replay} times in its replay"
            self.parked[position] = Parked(parked.attempts, reason, 0)
        else:
            self.parked[position] = parked._replace(replay=parked.replay + 1)

    # Operations of owners and operators.

    def settle(self, settle: Settle, head: int, room: int) -> list[int]:
        """Apply the outcomes of deliveries, and return the positions that there was no room to park."""
        if settle.epoch != self.epoch or (self.owner == NO_MEMBER and not settle.release):
            raise RefusedError(Code.FENCED, f"the claim with epoch {settle.epoch} is over; the newest is {self.epoch}")
        if self._only_advances(settle, head):
            self.checkpoint = settle.settled[0][1]
            return []
        reported = [*(span[1] for span in settle.settled), *(each.position for each in settle.attempts)]
        waits = settle.waits if settle.waits is not None and settle.waits.sequence > self.sequence else None
        backlogs = self.backlogs if waits is None or waits.backlogs is None else list(waits.backlogs)
        backlog_starts = _backlog_starts(backlogs)
        highest = max((*reported, *backlog_starts, *(park.position for park in settle.parks)), default=0)
        if highest > head:
            raise RefusedError(Code.BEYOND_HEAD, f"position {highest} is beyond the newest event, {head}")
        parks, unparked = self._parks_that_fit(settle.parks, backlog_starts, room)
        checkpoint, settled = _union(
            self.checkpoint, self.settled, settle.settled, ((park.position, park.position) for park in parks)
        )
        failed = self._failed_after(settle)
        backlog_starts -= {park.position for park in parks}
        failed = {
            each: kept
            for each, kept in failed.items()
            if each in backlog_starts or not _covers(checkpoint, settled, each)
        }
        if len(settled) > max(GROUP_WINDOW, len(self.settled)) or len(failed) > max(GROUP_WINDOW, len(self.failed)):
            raise RefusedError(Code.TOO_LARGE, f"more than {GROUP_WINDOW} positions are unsettled among settled ones")
        self.backlogs = backlogs
        if waits is not None:
            self._record_waits(waits, settle.time_us)
        for park in parks:
            self._park(park)
        for position in settle.replayed:
            self.parked.pop(position, None)
        self.checkpoint, self.settled, self.failed = checkpoint, settled, failed
        self._drop_timers()
        if settle.release:
            self.owner = NO_MEMBER
        return unparked

    def _only_advances(self, settle: Settle, head: int) -> bool:
        """Return whether a settlement does nothing but advance the checkpoint, as most do."""
        if settle.attempts or settle.parks or settle.replayed or settle.release or settle.waits:
            return False
        if len(settle.settled) != 1 or self.settled or self.failed or self.retry_delays:
            return False
        first, last = settle.settled[0]
        return first - 1 <= self.checkpoint <= last <= head

    def _failed_after(self, settle: Settle) -> dict[int, Failures]:
        failed = dict(self.failed)
        for each in settle.attempts:
            if each.position not in failed or failed[each.position].attempts <= each.attempts:
                failed[each.position] = Failures(min(ATTEMPTS_MAX, each.attempts), each.waiting)
        return failed

    def _record_waits(self, waits: Waits, time_us: int) -> None:
        self.sequence, self.blocked_below = waits.sequence, waits.blocked_below
        self.retry_delays |= {each.position: RetryDelay(time_us, each.delay_us) for each in waits.delays}

    def _drop_timers(self) -> None:
        """Drop the retry delays of positions that no longer wait."""
        self.retry_delays = {
            position: delay for position, delay in self.retry_delays.items() if self._awaits_delivery(position)
        }

    def _awaits_delivery(self, position: int) -> bool:
        if position in self.failed:
            return self.failed[position].waiting
        return position in self.parked and self.parked[position].replay > 0

    def _parks_that_fit(
        self, parks: Sequence[Park], backlog_starts: set[int], room: int
    ) -> tuple[list[Park], list[int]]:
        """Return the parks that fit into `room`, and the positions that do not.

        An acknowledged position is in neither list. One that is already parked, whose replay has failed, always fits.
        `backlog_starts`: the first positions of backlogs.
        """
        accepted: dict[int, Park] = {}
        unparked: list[int] = []
        for park in parks:
            if park.position in self.parked or park.position in accepted:
                accepted[park.position] = park
            elif park.position not in backlog_starts and _covers(self.checkpoint, self.settled, park.position):
                continue
            elif room > 0:
                accepted[park.position] = park
                room -= 1
            else:
                unparked.append(park.position)
        return list(accepted.values()), unparked

    def _park(self, park: Park) -> None:
        self.parked[park.position] = Parked(min(ATTEMPTS_MAX, park.attempts), park.reason, 0)
        # A backlog that begins with the parked event now begins with the next version, whose position is not known.
        advanced = [
            replace(each, version=each.version + 1, position=each.position + 1, exact=False)
            if each.exact and each.position == park.position
            else each
            for each in self.backlogs
        ]
        self.backlogs = [each for each in advanced if each.version <= each.last_version]

    def _settle(self, ranges: Sequence[Range]) -> None:
        self.checkpoint, self.settled = _union(self.checkpoint, self.settled, ranges)
        self.failed = {position: each for position, each in self.failed.items() if not self.is_settled(position)}

    def reset(self, checkpoint: int, index: int) -> None:
        """Move the checkpoint, end the claim, and drop the state of events that will be delivered again."""
        self.checkpoint, self.owner, self.epoch = checkpoint, NO_MEMBER, index
        self.settled, self.failed, self.retry_delays, self.backlogs = [], {}, {}, []
        self.parked = {position: parked for position, parked in self.parked.items() if position <= checkpoint}

    def replay(self, replay: Replay) -> int:
        """Mark parked positions for replay, or discard them, and return how many."""
        chosen = list(self.parked) if replay.positions is None else self.parked.keys() & set(replay.positions)
        for position in chosen:
            self.retry_delays.pop(position, None)
            if replay.discard:
                del self.parked[position]
            else:
                self.parked[position] = self.parked[position]._replace(replay=1)
        return len(chosen)

    def prune(self, prune: Prune, index: int) -> None:
        """Forget the events of sibling partitions, and end the claim, whose owner belongs to the parent's cluster."""
        for position in prune.positions:
            self.failed.pop(position, None)
            self.parked.pop(position, None)
        streams = set(prune.streams)
        self.backlogs = [backlog for backlog in self.backlogs if backlog.stream not in streams]
        self.owner, self.epoch, self.needs_pruning = NO_MEMBER, index, False
        self._drop_timers()

    # Serialization.

    def pack(self) -> bytes:
        """Return the state's bytes."""
        failed = [(position, *failures) for position, failures in self.failed.items()]
        parked = [(position, *parked) for position, parked in self.parked.items()]
        fields = (self.checkpoint, self.owner, self.epoch, self.max_attempts, self.settled, failed, parked)
        delays = [(position, *delay) for position, delay in self.retry_delays.items()]
        waits = (delays, self.backlogs, self.sequence, self.blocked_below, *([True] if self.needs_pruning else []))
        return ENCODER.encode((*fields, *waits) if any(waits) else fields)

    @classmethod
    def unpack(cls, packed: bytes) -> GroupState:
        """Return a stored state, or raise `DamagedError`."""
        try:
            checkpoint, owner, epoch, max_attempts, settled, failed, parked, *waits = msgpack.unpackb(packed)
            retry_delays, backlogs, sequence, blocked_below = waits[:4] or ([], [], 0, 0)
            return cls(
                checkpoint=checkpoint,
                owner=owner,
                epoch=epoch,
                max_attempts=max_attempts,
                settled=[(first, last) for first, last in settled],
                failed={position: Failures(*failures) for position, *failures in failed},
                parked={position: Parked(*row) for position, *row in parked},
                retry_delays={position: RetryDelay(*row) for position, *row in retry_delays},
                backlogs=[Backlog(*row) for row in backlogs],
                sequence=sequence,
                blocked_below=blocked_below,
                needs_pruning=any(waits[4:5]),
            )
        except Exception as error:  # the checksum was right, so this is a bug or a later version's format
            raise DamagedError(f"a group's state cannot be read: {error}") from error


def _backlog_starts(backlogs: Iterable[Backlog]) -> set[int]:
    """Return the positions of the backlogs' first events, where they are known."""
    return {backlog.position for backlog in backlogs if backlog.exact}


def _range_start(span: Range) -> int:
    return span[0]


def _covers(checkpoint: int, spans: Sequence[Range], position: int) -> bool:
    number = bisect_right(spans, position, key=_range_start)
    return position <= checkpoint or (number > 0 and position <= spans[number - 1][1])


def _union(checkpoint: int, *runs: Iterable[Range]) -> tuple[int, list[Range]]:
    """Merge the ranges, and return the resulting checkpoint and the ranges beyond it."""
    spans: list[Range] = []
    for first, last in sorted(chain.from_iterable(runs)):
        if first <= checkpoint + 1:
            checkpoint = max(checkpoint, last)
        elif spans and first <= spans[-1][1] + 1:
            spans[-1] = (spans[-1][0], max(spans[-1][1], last))
        else:
            spans.append((first, last))
    return checkpoint, spans
