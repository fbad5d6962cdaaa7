"""Checks of consumer groups against the log: at-least-once delivery, order within a stream, and fencing.

* Every replica's group state equals the result of replaying its log (`group_model`).
* An accepted request is in the log, a claim reported as ended has ended, and a request is not in the log if every
  attempt was refused.
* A member delivers only under claims granted to it. Each delivery matches the log and the filter, and has the right
  attempt number. No settled event is delivered, and a stream's event only after its predecessor is settled. Requested
  replays are exempt from that order.
* An event is settled only if the application had acknowledged or parked it, it ran out of attempts, or a filter
  excluded it. So the checkpoint skips nothing.
* Events in a backlog stay unsettled, whatever ranges cover them, and leave it only in one of these ways.
* A reset without skipping passes no unsettled event.
* If no clock jumps, no owner redelivers a nacked event before its delay is over.
* A member that releases a claim has first sent every ack, nack and park that it confirmed to its application.
* If clocks run at about the same rate, a replaced owner delivers nothing once its successor has begun to.

If a member crashes before it sends a settlement, its successor redelivers those events. That is no violation.
"""

from collections.abc import Sequence

from histories.deliveries import EVER_US, ClaimDeliveries, Problem, predecessors
from histories.group_history import GroupRequestDone, MemberDone, RecordedDelivery
from histories.group_model import GrantedClaim, GroupModel, Key
from histories.logs import StoredEntry, StoredLog
from histories.scanning import ContextLog
from histories.stored import Stored
from histories.violations import Kind, Violation
from rewind_cluster.group_records import Claim, Delete, Operation, Replay, Settle


class Groups:
    """The check of all consumer groups in one partition. The results are in `violations`.

    `steady`: no clock ran much faster than the others. `timely`: no wall clock jumped either. A context with a gap in
    its positions is skipped, because that is already reported as a violation of the log.
    """

    def __init__(
        self,
        entries: Sequence[StoredEntry],
        replicas: Sequence[StoredLog],
        stored: Stored,
        members: Sequence[MemberDone],
        group_requests: Sequence[GroupRequestDone],
        *,
        steady: bool,
        timely: bool = False,
    ) -> None:
        self.violations: list[Violation] = []
        self._model = GroupModel(entries, [log.committed for log in replicas])
        self._contexts: dict[int, ContextLog] = {}
        self._stored = stored
        self._lives: dict[tuple[Key, int], ClaimDeliveries] = {}  # by epoch
        self._group_requests = sorted(group_requests, key=lambda each: each.begun_us)
        self._sent = {
            repr(each.record): each for each in reversed(self._group_requests) if isinstance(each.record, Settle)
        }
        self._claims_us = {
            each.epoch: each.begun_us for each in group_requests
        }  # when claims were sent, by their epochs
        self._check_replicas(replicas)
        for each in self._group_requests:
            self._check_said(each)
        self._check_refused()
        members = [done for done in members if done.context not in stored.holed]
        for done in members:
            self._check_member(done)
        self._add_idle(members)
        for (key, _), life in self._lives.items():
            self._check_life(key, life, steady=steady)
            if timely:
                lives = {epoch: other for (group, epoch), other in self._lives.items() if group == key}
                self._report(life.early_problem(lives), life.done)

    def _report(self, problem: Problem | None, *operations: MemberDone | GroupRequestDone) -> None:
        if problem is not None:
            self.violations.append(Violation(*problem, operations))

    def _check_replicas(self, replicas: Sequence[StoredLog]) -> None:
        for log in replicas:
            due = self._model.views.get(log.committed)
            if log.groups is None or due is None:
                continue
            for key in sorted(log.groups.keys() | due.keys()):
                found, wanted = log.groups.get(key), due.get(key)
                if found != wanted:
                    where = f"partition {log.partition}, node {log.node}, group {key[1]} of context {key[0]}"
                    self._report((Kind.GROUP_STATE, f"{where}: {found}; its log says {wanted}"))

    # Responses of the cluster.

    def _check_said(self, each: GroupRequestDone) -> None:
        record = each.record
        key = (record.context, record.group)
        if not each.may_skip and record in self._model.skipping:
            self._report((Kind.UNEARNED, f"{record} has passed an unsettled event, although it must skip none"), each)
        if each.ended_us is None or each.refused:
            return
        if isinstance(record, Claim):
            self._report(self._grant_problem(each, key, record), each)
        elif isinstance(record, Settle):
            self._report(self._settle_problem(each, key, record), each)
        elif record not in self._logged(key):
            self._report((Kind.LOST_ACKNOWLEDGEMENT, f"{record} was acknowledged, but is not in the log"), each)

    def _check_refused(self) -> None:
        copies: dict[str, list[GroupRequestDone]] = {}
        for each in self._group_requests:
            copies.setdefault(_as_sent(each.record), []).append(each)
        logged = {_as_sent(operation) for each in self._model.operations.values() for operation in each}
        for sent, attempts in copies.items():
            if sent in logged and all(each.refused for each in attempts):
                self._report((Kind.REFUSED_THEN_APPLIED, f"{sent} was refused, but is in the log"), *attempts)

    def _logged(self, key: Key) -> list[Operation]:
        return self._model.operations.get(key, [])

    def _grant_problem(self, each: GroupRequestDone, key: Key, claim: Claim) -> Problem | None:
        reign = self._model.reign(key, each.epoch)
        if reign is None or reign.claim.member != claim.member:
            return (
                Kind.FENCING,
                f"a claim was granted with epoch {each.epoch}, which the log gives to nobody, or another",
            )
        if reign.settles and dict(each.attempts) != reign.failed:
            return (
                Kind.ATTEMPTS,
                f"a claim was granted with failures {dict(each.attempts)}; the log says {reign.failed}",
            )
        return None

    def _settle_problem(self, each: GroupRequestDone, key: Key, settle: Settle) -> Problem | None:
        reign = self._model.reign(key, settle.epoch)
        if each.taken:
            if reign is not None and any(taken == settle for _, taken in reign.settles):
                return None
            if settle in self._logged(key):
                return (
                    Kind.FENCING,
                    f"a settlement under epoch {settle.epoch} was accepted after that claim had ended",
                )
            return Kind.LOST_ACKNOWLEDGEMENT, "a settlement was acknowledged, but is not in the log"
        assert each.ended_us is not None
        if reign is not None and self._ended_us(reign) > each.ended_us:
            return Kind.FENCING, f"the claim with epoch {settle.epoch} was reported as ended, but nothing had ended it"
        return None

    def _ended_us(self, reign: GrantedClaim) -> int:
        """Return when the request that ended a claim was sent, 0 if that is unknown."""
        ended_by = reign.ended_by
        if ended_by is None:
            return EVER_US
        if isinstance(ended_by, Claim):
            return self._claims_us.get(reign.end or 0, 0)
        return min((each.begun_us for each in self._group_requests if each.record == ended_by), default=0)

    # Deliveries to members.

    def _life(self, key: Key, epoch: int, done: MemberDone) -> ClaimDeliveries | None:
        """Return a member's deliveries under a claim, or None if the claim was not granted to it."""
        life = self._lives.get((key, epoch))
        reign = self._model.reign(key, epoch)
        if life is None and reign is not None and reign.claim.member.hex() == done.member:
            wanted = self._context(key[0]).wanted(done.types, done.prefix)
            life = self._lives[key, epoch] = ClaimDeliveries(
                done, reign, predecessors([] if wanted is None else wanted.events)
            )
        return life if life is not None and life.done.member == done.member else None

    def _context(self, context: int) -> ContextLog:
        if context not in self._contexts:
            self._contexts[context] = ContextLog(self._stored, context)
        return self._contexts[context]

    def _check_member(self, done: MemberDone) -> None:
        key = (done.context, done.group)
        problem: Problem | None = None
        for handed in done.handed:
            found = self._check_delivery(key, done, handed)
            problem = problem or found
        self._report(problem, done)

    def _check_delivery(self, key: Key, done: MemberDone, handed: RecordedDelivery) -> Problem | None:
        what = f"position {handed.position} was handed out under epoch {handed.epoch}"
        life = self._life(key, handed.epoch, done)
        if life is None:
            return Kind.FENCING, f"{what}, which was not granted to member {done.member}"
        events = self._context(done.context).events
        if not 0 < handed.position <= len(events):
            return Kind.PHANTOM, f"{what}; the log ends at {len(events)}"
        if handed.replayed and not any(_asks_for(each, handed.position) for each in self._logged(key)):
            return Kind.DUPLICATE, f"{what} as a replay that nobody has asked for"
        return life.hand(handed, events[handed.position - 1])

    def _add_idle(self, members: Sequence[MemberDone]) -> None:
        """Add the claims under which nothing was delivered."""
        by_id = {done.member: done for done in members}
        for key, reigns in self._model.reigns.items():
            for epoch, reign in reigns.items():
                done = by_id.get(reign.claim.member.hex())
                if done is not None:
                    self._life(key, epoch, done)

    # Settlements under a claim.

    def _check_life(self, key: Key, life: ClaimDeliveries, *, steady: bool) -> None:
        reign, done = life.reign, life.done
        if reign.claim.start != done.start:
            text = f"a member whose group begins after position {done.start} has claimed from {reign.claim.start} on"
            self._report((Kind.GAP, text), done)
        self._report(next(life.settlement_problems(self._sent), None), done)
        if reign.released:
            self._report(life.release_problem(), done)
        replaced = self._lives.get((key, reign.replaced))
        if steady and replaced is not None and replaced.handed and life.handed:
            last, first = replaced.handed[-1], life.handed[0]
            if last.at_us > first.at_us:
                text = (
                    f"epoch {reign.replaced} handed out position {last.position} after epoch {reign.epoch} had begun to"
                )
                self._report((Kind.FENCING, text), replaced.done, done)


def _as_sent(operation: Operation) -> str:
    """Return an operation without the fields that its leader added, so that retries compare equal."""
    if isinstance(operation, Claim | Delete):
        operation = operation._replace(from_epoch=0)
    return repr(operation)


def _asks_for(operation: Operation, position: int) -> bool:
    if not isinstance(operation, Replay) or operation.discard:
        return False
    return operation.positions is None or position in operation.positions
