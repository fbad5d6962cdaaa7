"""Checks of one member under one claim: its deliveries against the claim's initial state and its settlements."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from histories.group_history import ACK, NACK, PARK, POSTPONE, GroupRequestDone, MemberDone, RecordedDelivery
from histories.group_model import GrantedClaim
from histories.history import ScannedEvent
from histories.violations import Kind
from rewind_cluster.group_records import Settle

Problem = tuple[Kind, str]
EVER_US = 1 << 62
DRIFT_SHARE = 5  # monotonic clocks that are a tenth too fast measure a delay, at most two after each other
SKEW_US = 4_000_000  # between the wall clocks of two leaders


@dataclass(slots=True)
class ClaimDeliveries:
    """A member under a claim. `befores`: for each matching event, its predecessor's position in the stream, or 0."""

    done: MemberDone
    reign: GrantedClaim
    predecessors: Mapping[int, int]
    handed: list[RecordedDelivery] = field(default_factory=list)

    # The application's verdicts.

    def count(self, position: int, *verdicts: str, by_us: int = EVER_US, replayed: bool = False) -> int:
        """Return how many of these verdicts the application had successfully given for a position by `by_us`."""
        return sum(
            each.counts and each.verdict in verdicts and each.verdict_us <= by_us
            for each in self.handed
            if each.position == position and each.replayed is replayed
        )

    def failures(self, position: int, by_us: int = EVER_US) -> int:
        """Return how often a position had failed by a time, as far as the member knows."""
        return self.reign.failed.get(position, 0) + self.count(position, NACK, PARK, by_us=by_us)

    # Deliveries.

    def hand(self, handed: RecordedDelivery, event: ScannedEvent) -> Problem | None:
        """Record the next delivery and return its problem, if any. `event` is the event in the log."""
        problem = self._delivery_problem(handed, event)
        self.handed.append(handed)
        return problem

    def _delivery_problem(self, handed: RecordedDelivery, event: ScannedEvent) -> Problem | None:
        position, reign = handed.position, self.reign
        what = f"position {position} was handed out under epoch {reign.epoch}"
        if event.id != handed.id or (event.digest and event.digest != handed.digest):
            return Kind.PHANTOM, f"{what} as event {handed.id}; the log has {event.id}, or other contents"
        if position not in self.predecessors:
            return Kind.WRONG_RANGE, f"{what}, and does not match the filter"
        if handed.replayed:
            return None  # replays are unordered; `Groups` checks that they were requested
        if reign.had_settled(position) or self.count(position, ACK, PARK, by_us=handed.at_us):
            return Kind.DUPLICATE, f"{what}, and was settled"
        attempt = 1 + self.failures(position, handed.at_us)
        if handed.attempt != attempt or attempt > self.done.max_attempts:
            return (
                Kind.ATTEMPTS,
                f"{what} as attempt {handed.attempt} of {self.done.max_attempts}; it is attempt {attempt}",
            )
        return self._order_problem(handed, self.predecessors[position], what)

    def _order_problem(self, handed: RecordedDelivery, before: int, what: str) -> Problem | None:
        """Check that the stream's previous event is settled, and so by induction all earlier ones."""
        if not before or self.reign.had_settled(before) or before in self.reign.parks:
            return None
        if self.count(before, ACK, by_us=handed.at_us):
            return None
        return Kind.EVENT_ORDER, f"{what} before position {before} of the same stream was settled"

    def early_problem(self, lives: Mapping[int, ClaimDeliveries]) -> Problem | None:
        """Return a problem if an event was redelivered before its delay was over. `lives`: the group's, by epoch."""
        last: dict[int, RecordedDelivery] = {}
        for position, epoch in self.reign.given_back.items():
            earlier = [each for each in lives[epoch].handed if each.position == position] if epoch in lives else []
            told = [each for each in earlier if each.kept and each.failures == self.reign.failed.get(position)]
            last.update((position, each) for each in told if not each.replayed)
        for handed in self.handed:
            before = last.get(handed.position)
            if (
                before is not None
                and before.counts
                and before.verdict in (NACK, POSTPONE)
                and not (before.replayed or handed.replayed)
            ):
                slack_us = before.retry_after_us // DRIFT_SHARE + (0 if before.epoch == handed.epoch else SKEW_US)
                waited_us = handed.at_us - before.verdict_us
                if waited_us < before.retry_after_us - slack_us:
                    text = f"position {handed.position} was given back for {before.retry_after_us} us"
                    return Kind.EARLY, f"{text}, and handed out under epoch {handed.epoch} after {waited_us}"
            last[handed.position] = handed
        return None

    # Settlements.

    def settlement_problems(self, sent: Mapping[str, GroupRequestDone]) -> Iterator[Problem]:
        """Yield a problem for each unjustified settlement. `sent`: the first request for each, by content."""
        earned: set[int] = set()
        for (index, settle), newly in zip(self.reign.settles, self.reign.newly, strict=True):
            request = sent.get(repr(settle))
            if request is None and any(settle[3:]):  # a leader that does not know the claim yet also logs heartbeats
                yield Kind.PHANTOM, f"entry {index} holds a settlement that nobody has sent"
            elif request is not None:
                yield from self._unearned(settle, newly, request.begun_us, earned)

    def _unearned(self, settle: Settle, newly: set[int], by_us: int, earned: set[int]) -> Iterator[Problem]:
        under = f"under epoch {self.reign.epoch}"
        for position in sorted(newly):
            is_due = position in self.predecessors and not self.reign.had_settled(position) and position not in earned
            if is_due and not self.count(position, ACK, by_us=by_us):
                yield Kind.UNEARNED, f"position {position} was settled {under}, and had not been acknowledged"
            earned.add(position)
        for park in settle.parks:
            replayed = self.count(park.position, PARK, NACK, by_us=by_us, replayed=True) > 0
            given_up = self.count(park.position, PARK, by_us=by_us) or replayed
            if not given_up and self.failures(park.position, by_us) < self.done.max_attempts:
                yield Kind.UNEARNED, f"position {park.position} was parked {under}, and had not failed so often"
            elif not replayed and park.attempts != self.failures(park.position, by_us):
                failures = self.failures(park.position, by_us)
                yield (
                    Kind.ATTEMPTS,
                    f"position {park.position} was parked {under} after {park.attempts}, not {failures}",
                )
            earned.add(park.position)
        for position in settle.replayed:
            if not self.count(position, ACK, by_us=by_us, replayed=True):
                yield Kind.UNEARNED, f"the replay of position {position} ended {under}, and had not been acknowledged"

    def release_problem(self) -> Problem | None:
        """Return a problem if the claim was released without a verdict that was confirmed to the application."""
        reign = self.reign
        told = {(each.position, each.attempts) for _, settle in reign.settles for each in settle.attempts}
        nacked = {
            (each.position, each.attempt)
            for each in self.handed
            if each.counts and each.verdict == NACK and not each.replayed
        }
        # A replay that was parked again may have been discarded before that was sent. It then stays discarded.
        parked_again = {park.position for _, settle in reign.settles for park in settle.parks}
        for each in self.handed:
            if not each.counts:
                continue
            known = reign.replayed | parked_again if each.replayed else reign.acked | reign.parks
            is_lost = each.verdict in (ACK, PARK) and each.position not in known
            if each.verdict in (NACK, POSTPONE) and not each.replayed and each.position not in known:
                is_lost = (each.position, each.failures) not in told
                # A postponement counts no attempt, and only asks for a delay. If the same attempt then ends with a
                # nack, that delay is over (see `early_problem`), and the nack is what the next owner must know.
                if each.verdict == POSTPONE and (each.position, each.attempt) in nacked:
                    is_lost = False
            if is_lost:
                text = f"{each.verdict} of position {each.position} counted under epoch {reign.epoch}"
                return Kind.LOST_SETTLEMENT, f"{text}, and the claim was released without it"
        return None


def predecessors(events: Sequence[ScannedEvent]) -> dict[int, int]:
    """Return, for each event's position, that of its predecessor in the stream, 0 for none."""
    last: dict[str, int] = {}
    found: dict[int, int] = {}
    for event in events:
        found[event.position] = last.get(event.stream, 0)
        last[event.stream] = event.position
    return found
