"""Running a plan with disasters: each generation is run and checked as usual, and then against its predecessors."""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING
from unittest.mock import patch

from histories.compactions import CompactionChecker
from histories.history import History
from histories.history import Outcome as AppendOutcome

from rewind_cluster.backups import writer
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.control_records import NodeState
from rewind_cluster.raft.elections import Role
from simulator.clocks import EPOCH_US
from simulator.deletions import plans as deletions
from simulator.deletions.chain_checks import check_chains, check_standby
from simulator.deletions.mistakes import check_mistake
from simulator.disasters import backup_checks
from simulator.disasters.backups import Backups
from simulator.disasters.fork_checks import ForkChecks
from simulator.disasters.logs import Logs, committed_logs, common_length, open_store, read_logs, repository_of
from simulator.disasters.plans import (
    BACKUP,
    CIRCUMSTANCES,
    DISASTERS,
    LATE_RECOVERY,
    PREPARED_RETURN,
    ROLLBACK,
    UNNOTICED_ROLLBACK,
    generation_plan,
)
from simulator.disasters.procedures import OldCluster, Operator
from simulator.disasters.remains import Remains
from simulator.disasters.splits import SplitPast
from simulator.faults.elastic import await_map
from simulator.faults.kinds import apply
from simulator.faults.slowness import DISTANT
from simulator.findings import HALF_COPIED, TWO_HISTORIES, TWO_LEADERS, Finding, of_exception
from simulator.host import Host
from simulator.plan import Plan
from simulator.short_timeouts import shortened_timeouts
from simulator.world import World

if TYPE_CHECKING:
    from simulator.run import Outcome

RunWorld = Callable[[World, Plan, History], "Outcome"]

FILE_BLOCKS = 2  # With logs this short, a full backup would otherwise always be one file.
SNAPSHOT_MARGIN_US = 100_000  # The wall clocks differ by less.
OLD_CLIENTS_FROM = 100_000  # added to the numbers of an earlier generation's clients


def run_generations(plan: Plan, run_world: RunWorld, *, keep_trace: bool) -> "Outcome":
    """Run generations until one has a finding, or has no disaster that leaves any data."""
    outcomes: list[Outcome] = []
    previous = None
    with shortened_timeouts(small=True, short=True), patch.object(writer, "FULL_BLOCKS", FILE_BLOCKS):
        for number in count():
            generation = Generation(plan, number, previous, keep_trace=keep_trace)
            findings = generation.bootstrap() if generation.has_data else None
            if findings is None or findings:
                trace_lines = (*outcomes[-1].trace_lines, *generation.world.trace_lines)
                outcomes[-1] = replace(outcomes[-1], findings=tuple(findings or ()), trace_lines=trace_lines)
                break
            outcomes.append(generation.run(run_world))
            if outcomes[-1].findings or generation.remains is None:
                break
            previous = generation
    return _combined(plan, outcomes)


def _combined(plan: Plan, outcomes: list["Outcome"]) -> "Outcome":
    """Return the last generation's outcome, with the trace and the counts of all. Its trace covers the earlier ones."""
    counts = {group: Counter[str]() for group in outcomes[0].counts}
    for outcome in outcomes:
        for group, named in outcome.counts.items():
            counts[group].update(named)
    counts["cluster"]["simulated seconds"] = outcomes[-1].simulated_us // 1_000_000
    trace_lines = tuple(line for outcome in outcomes for line in outcome.trace_lines)
    return replace(
        outcomes[-1], plan=plan, trace_lines=trace_lines, counts={group: dict(each) for group, each in counts.items()}
    )


class Generation:
    """One world, from the remains of the previous generation's disaster to its own final checks."""

    def __init__(self, plan: Plan, number: int, previous: Generation | None, *, keep_trace: bool) -> None:
        own = generation_plan(plan, number)
        self.world = World(own.seed, own.shape, keep_trace=keep_trace)
        self.remains: Remains | None = None
        self.past: list[OldCluster] = previous.past if previous else []  # It includes this one once it has ended.
        self.history = _possible_writes(previous.history) if previous else History()
        self._plan = plan
        self._number = number
        self._origin = previous.remains if previous else None
        self._backups = Backups(self.world, repository_of(self._origin.files if self._origin else {}))
        self._commits: dict[tuple[int, int], int] = {}
        self._leaders: dict[tuple[int, int], str] = {}
        self._findings: dict[str, Finding] = {}
        self._operator: Operator | None = None
        self._split: SplitPast | None = None
        self.snapshot_time = 0
        if previous is not None:
            self.world.now_us = previous.world.now_us
            self.world.uncompacted = previous.world.uncompacted
            if number == 1 and plan.shape.split > 1:
                self._split_past(plan.shape.split)
            self.world.compaction_checker = CompactionChecker(self.world.uncompacted)
            self.world.note("generation", after=self._cause, previous=previous.world.trace_hash())
            self.snapshot_time = previous.snapshot_time if self._cause == LATE_RECOVERY else self._snapshot_time()
            self._operator = Operator(self.world, self.past[-1], self._origin, self.snapshot_time)
        self.world.turn_listeners.append(self._observe_replicas)

    def _split_past(self, split: int) -> None:
        """Convert the logs and writes of the first generation to this one's partitions."""
        self._split = SplitPast(self.past[-1].committed, split)
        self.past[-1] = replace(self.past[-1], committed=self._split.logs, split=split)
        self.history = self._split.writes(self.history)
        self.world.uncompacted.split(self._split.logs)
        self.world.tally["split clusters"] += 1

    @property
    def _cause(self) -> str:
        """The kind of disaster that has led to this generation, or ""."""
        return self._origin.fault.kind if self._origin else ""

    @property
    def has_data(self) -> bool:
        """Whether there is anything to begin with."""
        return self._operator is None or self._operator.has_data

    def _snapshot_time(self) -> int:
        """Return a timestamp shortly before the oldest snapshot, or 0 if there was no rollback.

        It is also before the snapshots' uncommitted entries. An operator subtracts a minute for those.
        """
        if self._cause not in (ROLLBACK, UNNOTICED_ROLLBACK):
            return 0
        fault, truth = self._origin.fault, self.past[-1].committed
        times = [(EPOCH_US + fault.at_us - fault.for_us - SNAPSHOT_MARGIN_US) << COUNTER_BITS]
        for disk in self._origin.disks.values():
            for partition, log in read_logs(self.world, open_store(disk.engine)).items():
                times += [entry.timestamp - 1 for entry in log[common_length(log, truth[partition]) :]]
        return max(1, min(times))

    def _observe_replicas(self, host: Host) -> None:
        """Check memberships and leaders after each turn of a host, and record what each leader has committed."""
        if host.node is None or host in self.world.clones:
            return
        for partition, replica in host.node.state.replicas.items():
            if 0 < (index := replica.raft.membership_index) <= host.bootstrap_record.fork_index(partition):
                text = f"{host.name} uses the old cluster's membership at entry {index} of partition {partition}"
                self._findings.setdefault(TWO_HISTORIES, Finding(TWO_HISTORIES, text))
            if replica.raft.role is Role.LEADER and replica.raft.committed_in_term:
                key = partition, replica.raft.term
                self._commits[key] = replica.raft.commit
                if self._leaders.setdefault(key, host.name) != host.name:
                    text = f"{self._leaders[key]} and {host.name} both lead partition {partition} in term {key[1]}"
                    self._findings.setdefault(TWO_LEADERS, Finding(TWO_LEADERS, text))

    def bootstrap(self) -> list[Finding]:
        """Let the operator bring the cluster back. The first generation bootstraps while it runs."""
        # A node that became distant only after it had timed its links would rightly call them slow.
        for fault in generation_plan(self._plan, self._number).faults if self._operator else ():
            if fault.kind == DISTANT:
                apply(self.world, fault)
        try:
            return list(self._operator.bring_back()) if self._operator else []
        except Exception as error:  # noqa: BLE001 - whatever breaks down is what the run has found
            return [of_exception(error)]

    def run(self, run_world: RunWorld) -> "Outcome":
        """Run the workload, the faults and the backups, and check everything."""
        world, backups = self.world, self._backups
        plan = generation_plan(self._plan, self._number, world.now_us)
        world.at(world.now_us, backups.start_machines)
        for operation in plan.operations:
            if operation.kind == BACKUP:
                world.at(operation.at_us, backups.do, operation)
        circumstances = {fault.kind for fault in plan.faults} & CIRCUMSTANCES.keys()
        disaster = next((fault for fault in plan.faults if fault.kind in DISASTERS), None)
        # Shrinking may have removed one of these two, and they make sense only together.
        if disaster and (disaster.kind == LATE_RECOVERY) == (self._cause == UNNOTICED_ROLLBACK):
            self.remains = Remains(world, disaster, circumstances, backups.repository)
        faults = tuple(fault for fault in plan.faults if fault.kind not in (*DISASTERS, *CIRCUMSTANCES))
        operations = tuple(operation for operation in plan.operations if operation.kind != BACKUP)
        outcome = run_world(world, replace(plan, faults=faults, operations=operations), self.history)
        findings = [*self._findings.values(), *outcome.findings]
        if self._origin:
            # That invariant needs to have seen every vote, and clients may use a learner that has an inherited log.
            findings = [finding for finding in findings if finding.kind != HALF_COPIED]
        try:
            findings = findings or list(self._check(outcome.history))
        except Exception as error:  # noqa: BLE001 - whatever breaks down is what the run has found
            findings = [of_exception(error)]
        self.history.appends += outcome.history.appends
        self.history.marks += outcome.history.marks
        counts = outcome.counts | {"cluster": outcome.counts["cluster"] | world.tally}
        counts["faults"] = counts["faults"] | ({self._cause: 1} if self._cause else {})
        trace_lines, trace_hash = tuple(world.trace_lines), world.trace_hash()
        return replace(outcome, findings=tuple(findings), counts=counts, trace_lines=trace_lines, trace_hash=trace_hash)

    def _check(self, history: History) -> Iterator[Finding]:
        world, backups, origin = self.world, self._backups, self._origin
        is_rolled_back = self._cause == UNNOTICED_ROLLBACK
        if deletions.ends_with_mistake(world.seed, world.shape) and not self.remains:
            yield from check_mistake(backups)
        if deletions.waits_until_gone(world.seed, world.shape):
            backups.programs[0].start({"full": True, "keep_ms": None, "full_every_ms": 1_000_000})
        yield from backup_checks.check_last_run(backups, is_rolled_back=is_rolled_back)
        cluster_map = await_map(world)
        committed = committed_logs(world)
        yield from (of_backups := list(backup_checks.check_backups(backups, history, committed)))
        if not is_rolled_back:  # After a rollback, chains may belong to either history.
            yield from check_chains(world, cluster_map, backups.repository.files, committed)
        if not is_rolled_back and not of_backups:  # A standby would stop at the same recovery point.
            yield from check_standby(world, cluster_map, backups.reports, committed)
        if self._split:  # The old backup restores to the parents' logs, which the first generation has checked.
            yield from self._split.check()
        elif origin:
            yield from self._check_old_backup(committed)
        if origin and not is_rolled_back:
            checks = ForkChecks(world, committed, self.past, self._operator.preparation)
            yield from checks.check()
            if origin.disks and origin.lost:
                yield from checks.check_return(
                    next(iter(origin.lost.values())), is_prepared=PREPARED_RETURN in origin.circumstances
                )
        first = (node.id for node in cluster_map.bootstrap_record.nodes)
        active = {node for node in first if cluster_map.state(node) is NodeState.ACTIVE}
        self.past.append(OldCluster(cluster_map.cluster_id, committed, self._commits, active, backups.repository.files))

    def _check_old_backup(self, committed: Logs) -> list[Finding]:
        """Check that the newest recovery point from before the disaster can still be restored.

        After an unnoticed rollback two generations have one ID, and the backup may follow either.
        """
        cluster_id, files = self.past[-1].cluster_id, self._backups.repository.files
        if not (until_us := backup_checks.newest_point_us(self._origin.files, cluster_id)):
            return []
        histories = [old.committed for old in self.past if old.cluster_id == cluster_id]
        histories += [committed] if self._cause == UNNOTICED_ROLLBACK else []
        results = (backup_checks.check_restore(self.world, files, cluster_id, until_us, logs) for logs in histories)
        return min(map(list, results), key=len)


def _possible_writes(history: History) -> History:
    """Return the writes of earlier generations as the next one's checker must take them: each may have been inherited.

    That includes refused ones, because a deposed leader's log may have survived. `ForkChecks` checks which are.
    """
    unknown = {"outcome": AppendOutcome.UNKNOWN}
    appends = [
        replace(each, client=each.client + OLD_CLIENTS_FROM, places=(), refusal=None, duplicate=False, **unknown)
        for each in history.appends
    ]
    marks = [replace(each, actual=None, **unknown) for each in history.marks if each.value]
    return History(appends=appends, marks=marks)
