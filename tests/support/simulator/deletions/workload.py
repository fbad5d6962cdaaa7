"""The workload of a deletion run: the ordinary one, and clients of a context whose events are deleted."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from histories.deletion_model import Lifetime, lifetimes_of
from histories.logs import StoredLog

from rewind.calls.calls import Calls
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import Retention
from rewind_cluster.entry import Entry, is_compacted
from rewind_cluster.names import CONTROL
from rewind_node.partition.applied.applying import apply_to_map
from rewind_node.storage.base.layout import log_table
from simulator.clients.client_machine import ClientMachine
from simulator.clients.subscribers import Subscriber
from simulator.clients.workload import Workload
from simulator.deletions.call_checks import check_calls, check_watermarks
from simulator.deletions.callers import CONTEXT, Caller, Shared
from simulator.deletions.commits import Commits
from simulator.deletions.consumer_checks import GroupChecks, GroupHistory, SubscriptionHistory, check_subscription
from simulator.deletions.consumers import Consumer, Follower, Member, Scanner
from simulator.deletions.plans import KINDS, STREAMS
from simulator.disasters.logs import Logs, committed_logs
from simulator.findings import SURPRISE, Finding
from simulator.host import Host
from simulator.leaderships import Leaderships
from simulator.plan import Operation, Plan
from simulator.world import World

OPEN_US = 480_000
COUNTED = {  # messages in the nodes' logs
    "a replica has been repaired": "repairs",
    "got a replica": "replicas moved or recreated",
    "defragmented the database": "defragmentations",
}


class DeletionWorkload(Workload):
    """All clients of one deletion run."""

    kinds: tuple[str, ...] = KINDS

    def __init__(self, world: World, plan: Plan, leaderships: Leaderships) -> None:
        ordinary = tuple(each for each in plan.operations if each.kind not in self.kinds)
        super().__init__(world, replace(plan, operations=ordinary), leaderships)
        self._shared = Shared(Commits(world))
        self._callers = [self._new_caller(machine) for machine in world.clients]
        self._consumers: list[Consumer] = []
        self._subscriptions: list[SubscriptionHistory] = []
        self._groups: dict[tuple[int, str], GroupHistory] = {}
        world.listeners.append(self._count)
        for operation in plan.operations:
            if operation.kind in self.kinds:
                world.at(operation.at_us, self._callers[operation.client].with_context, partial(self._run, operation))

    def _new_caller(self, machine: ClientMachine) -> Caller:
        return Caller(machine, self._shared)

    def begin(self) -> None:
        """Start the programs when the cluster has probably bootstrapped, because an earlier one waits for a second."""
        for caller in self._callers:
            self._world.at(self._world.now_us + OPEN_US, caller.machine.restart)
        self._world.at(self._world.now_us + OPEN_US, super().begin)

    def _count(self, host: Host, event: str, facts: dict[str, Any]) -> None:
        """Count the work of nodes, so that a campaign shows whether its runs exercise it."""
        if event in COUNTED:
            self._world.tally[COUNTED[event]] += 1
        if event == "a replica has been repaired":
            table = log_table(facts["partition"])
            self._world.tally["repairs of compacted logs"] += any(
                is_compacted(host.engine.get(table, key)) for key in host.engine.rows(table)
            )

    def _run(self, operation: Operation, calls: Calls) -> None:
        caller, context = self._callers[operation.client], calls.origin.context
        self.records.counts[operation.kind] += 1
        self._world.note(operation.kind, operation=operation.number, context=context, **operation.arguments)
        if operation.kind == "follow":
            follower = Follower(caller, operation, context)
            self._subscriptions.append(follower.history)
            self._add(follower)
        elif operation.kind == "scan":
            scanner = Scanner(caller, operation, calls)
            self._subscriptions.append(scanner.history)
            scanner.read_page()
        elif operation.kind == "join":
            key = context, operation.arguments["group"]
            self._add(Member(caller, operation, self._groups.setdefault(key, GroupHistory(*key))))
        else:
            getattr(caller, operation.kind)(operation, calls)

    def _add(self, consumer: Consumer) -> None:
        self._consumers.append(consumer)
        consumer.begin()

    def _do(self, operation: Operation) -> None:
        super()._do(operation)
        if operation.kind == "restart":
            self._callers[operation.client].restarted()
            for consumer in self._consumers:
                consumer.restarted(self._callers[operation.client].machine)

    @property
    def busy(self) -> bool:
        """Whether an operation is in flight or waits for its client."""
        return super().busy or any(caller.busy for caller in self._callers)

    def left(self) -> list[str]:
        """Describe the operations in flight."""
        return super().left() + [f"a call of {caller.machine.name}" for caller in self._callers if caller.busy]

    def hurry_consumers(self) -> None:
        """Keep all remaining subscriptions and members running, and have them consume without delay."""
        super().hurry_consumers()
        for consumer in self._consumers:
            consumer.hurry()

    def consumers_behind(self, subscribers: Iterable[Subscriber] = ()) -> Iterator[str]:
        """Describe the subscriptions and groups that have not caught up with their partitions' leaders."""
        yield from super().consumers_behind(subscribers)
        for consumer in self._consumers:
            yield from consumer.behind()

    def end_consumers(self) -> None:
        """Close all subscriptions and group members permanently."""
        super().end_consumers()
        for consumer in self._consumers:
            consumer.finish()

    def audit(self) -> None:
        """Ask every replica in service for all its events, and for one stream."""
        super().audit()
        self._callers[0].with_context(self._audit)

    def _audit(self, calls: Calls) -> None:
        for host in self._world.hosts:
            stream = STREAMS[(self._world.seed + host.number) % len(STREAMS)]
            reads = [(partition, "range") for partition in calls.partitions] + [(calls.partition_of(stream), "stream")]
            for partition, what in reads:
                if self._world.replica(host, partition) is not None:
                    self._callers[0].read(calls, partition, what, stream, host, fresh=False)

    # The checks.

    def check_own_contexts(self, logs: list[StoredLog]) -> tuple[list[Finding], list[StoredLog]]:
        """Check the contexts with deletions. Return the findings, and the logs without those contexts' records."""
        committed = committed_logs(self._world)
        contexts, dropped = self._contexts(committed[CONTROL])
        findings = [Finding(SURPRISE, text) for text in self._shared.surprises]
        for context, policies in contexts.items():
            findings += self._check_context(context, policies, committed, is_dropped=context in dropped)
        return findings, [_without(log, set(contexts)) for log in logs]

    def _contexts(self, control_log: Sequence[Entry]) -> tuple[dict[int, list[Retention]], set[int]]:
        """Return the context's numbers, each with the policies that may act in this cluster, and the deleted ones."""
        record = self._world.bootstrap_record
        cluster_map = ClusterMap(record)
        # A recovery ends all policies, because it may have lost a change of them.
        first = record.fork_index(CONTROL) if record.lineage and record.lineage.source.recovered else 0
        contexts: dict[int, list[Retention]] = {}
        for entry in control_log:
            before = dict(cluster_map.retentions)
            apply_to_map(cluster_map, entry)
            for number, context in cluster_map.contexts.items():
                if context.name == CONTEXT or context.name.startswith("recovered-"):
                    policies, policy = contexts.setdefault(number, []), cluster_map.retentions.get(number)
                    policies += [policy] if policy and policy != before.get(number) and entry.index > first else []
        return contexts, set(cluster_map.deleted_at)

    def _check_context(
        self, context: int, policies: list[Retention], committed: Logs, *, is_dropped: bool
    ) -> Iterator[Finding]:
        world, tally = self._world, self._world.tally
        logs = {partition: log for partition, log in committed.items() if partition != CONTROL}
        histories = {partition: self._shared.histories[context, partition] for partition in logs}
        tally["contexts deleted"] += is_dropped
        for partition, log in logs.items():
            inherited = world.bootstrap_record.fork_index(partition)
            yield from check_calls(histories[partition], log, context, inherited)
            yield from check_watermarks(log, context, inherited, policies, is_dropped=is_dropped)
            tally["answers compared with the model"] += len(histories[partition].observations)
        lifetimes = {partition: lifetimes_of(log, context) for partition, log in logs.items()}
        for fate in ("removed", "erased", "reduced", "expired"):
            indexes = (getattr(each, fate) for own in lifetimes.values() for each in own.values())
            tally[f"events {fate}"] += sum(index < Lifetime.NEVER for index in indexes)
        for history in self._subscriptions:
            if history.context == context:
                tally["events of subscriptions"] += sum(bool(step.event) for step in history.steps)
                yield from check_subscription(history, lifetimes, has_policy=bool(policies))
        for group in self._groups.values():
            if group.context == context:
                tally["events of groups"] += sum(each.is_settlement for each in group.deliveries)
                yield from GroupChecks(group, lifetimes).check({key: each.writes for key, each in histories.items()})


def _without(log: StoredLog, contexts: set[int]) -> StoredLog:
    """Return a log without the appends, marks and groups of some contexts."""
    entries = [
        replace(
            entry,
            appends=() if entry.context in contexts else entry.appends,
            marks=() if entry.context in contexts else entry.marks,
            groups=tuple(each for each in entry.groups if each.context not in contexts),
        )
        for entry in log.entries
    ]
    groups = log.groups and {key: view for key, view in log.groups.items() if key[0] not in contexts}
    marks = log.marks and {key: value for key, value in log.marks.items() if key[0] not in contexts}
    return replace(log, entries=entries, groups=groups, marks=marks)
