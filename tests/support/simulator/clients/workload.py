"""The workload: runs the applications' operations when they are due, and holds their records."""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import count
from uuid import UUID

from histories.history import ContextEvent, History, Outcome
from histories.logs import StoredLog

from rewind.core.appends.append import Append
from rewind.events import ANY, NewEvent
from rewind_node.partition.data_partition import DataPartition
from simulator.clients.applications import Application
from simulator.clients.client_machine import ClientMachine
from simulator.clients.cuts import CutRecorder
from simulator.clients.group_operations import groups_without_skips, has_groups
from simulator.clients.group_traffic import GroupTrafficRecorder
from simulator.clients.operations import TENANT, streams_of
from simulator.clients.ordered_readers import OrderedSubscriber
from simulator.clients.pinning import PinnedReader
from simulator.clients.progress import Progress
from simulator.clients.recording import Recorder, Records
from simulator.clients.subscribers import Subscriber
from simulator.findings import Finding
from simulator.leaderships import Leaderships
from simulator.plan import Operation, Plan
from simulator.world import World

# Numbers of the operations that are no part of a plan.
PROBES_FROM = 1_000_000
AUDITS_FROM = 2_000_000
AUDIT_TIMEOUT_MS = 4_000


class Workload:
    """All clients of one run."""

    def __init__(self, world: World, plan: Plan, leaderships: Leaderships) -> None:
        self.records = Records()
        self._world = world
        self._partitions = plan.shape.partitions
        self._operations = plan.operations
        self._everybody = everybody = Progress()
        self._audits = 0
        self._probes = count(PROBES_FROM + 1)
        self._applications = []
        for number, machine in enumerate(world.clients):
            recorder = Recorder(world, number, self.records)
            pinned = PinnedReader(world, machine, recorder, leaderships)
            machine.listeners.append(CutRecorder(machine).overhear)
            if has_groups(plan.operations):
                self._overhear(machine, recorder)
            self._applications.append(Application(world, machine, recorder, pinned, everybody, plan.seed))

    def _overhear(self, machine: ClientMachine, recorder: Recorder) -> None:
        eavesdropper = GroupTrafficRecorder(
            self.records.group_requests,
            lambda: self._world.now_us,
            lambda: recorder.client,
            groups_without_skips(self._operations),
        )
        machine.listeners.append(eavesdropper.overhear)

    def begin(self) -> None:
        """Open the cluster in each application, and schedule the operations."""
        for application in self._applications:
            application.open()
        for operation in self._operations:
            self._world.at(operation.at_us, self._do, operation)

    def _do(self, operation: Operation) -> None:
        self._applications[operation.client].do(operation)

    def resume(self) -> None:
        """Resume paused clients."""
        for application in self._applications:
            application.resume()

    @property
    def busy(self) -> bool:
        """Whether an operation is in flight or waits for its client."""
        return any(application.busy for application in self._applications)

    def left(self) -> list[str]:
        """Describe the operations in flight."""
        return [text for application in self._applications for text in application.left()]

    def probe(self, timeout_us: int, partitions: Iterable[int] = ()) -> set[int]:
        """Append to a new stream of these partitions, by default of all; return the numbers of these operations."""
        application = self._applications[0]
        numbers: set[int] = set()
        if not application.ready:
            return numbers
        for partition in partitions or range(1, self._partitions + 1):
            number = next(self._probes)
            names = (f"probe-{number}-{suffix}" for suffix in count())
            stream = next(name for name in names if application.partition_of(name) == partition)
            arguments = {"context": "default", "parts": [[stream, 1, "none"]], "again": 0, "padding_bytes": 0}
            timeout = {"timeout_ms": timeout_us // 1000}
            application.do(Operation(number, self._world.now_us, 0, "append", arguments | timeout))
            numbers.add(number)
        return numbers

    def unserved(self, probes: set[int]) -> list[int]:
        """Return the partitions that have acknowledged none of these probes."""
        served = {
            append.partition
            for append in self.records.appends
            if append.outcome is Outcome.OK and self.records.operations[append.client, append.number].number in probes
        }
        return [partition for partition in range(1, self._partitions + 1) if partition not in served]

    def hurry_consumers(self) -> None:
        """Keep all remaining subscriptions and members running, and have them consume without delay."""
        for application in self._applications:
            for consumer in application.consumers:
                consumer.hurry()

    def _subscribers(self) -> list[Subscriber]:
        return [each for application in self._applications for each in application.subscribers if each.wanted]

    @property
    def ordered_subscribers(self) -> list[Subscriber]:
        """The ordered subscriptions that are open, or will be again."""
        return [each for each in self._subscribers() if isinstance(each, OrderedSubscriber)]

    def consumers_behind(self, subscribers: Iterable[Subscriber] = ()) -> Iterator[str]:
        """Describe the subscriptions, by default of all, that have not caught up with their partitions' leaders."""
        for subscriber in subscribers or self._subscribers():
            life = subscriber.life
            if life is None:
                yield f"a subscription from {subscriber.kept} does not begin"
                continue
            if not life.caught_up:
                yield f"{life.what} does not say that it has caught up"
            for partition, position in life.positions.items():
                head = self.head(partition, life.context)
                if head is None or position < head:
                    yield f"{life.what} is at position {position} of {head} of partition {partition}"

    def head(self, partition: int, context: int) -> int | None:
        """Return the newest position of a context at a partition's leader, or None if there is none."""
        replica = self._leading(partition)
        return None if replica is None else replica.index.position(context)

    def _leading(self, partition: int) -> DataPartition | None:
        host = self._world.leader(partition)
        replica = self._world.replica(host, partition) if host is not None else None
        return replica if isinstance(replica, DataPartition) else None

    def groups_behind(self) -> Iterator[str]:
        """Describe the partitions of active groups that have unsettled events or no owner."""
        workers = [each for application in self._applications for each in application.workers if each.wanted]
        for worker in workers:
            if worker.life is None:
                yield f"{worker.what} does not become a member of group {worker.group[1]}"
        for context, group in sorted({worker.group for worker in workers}):
            calls = next(each for each in self._applications if each.ready).calls[context]
            for partition in calls.partitions:
                replica = self._leading(partition)
                state = None if replica is None else replica.index.groups.find(calls.origin.context, group)
                where = f"partition {partition} of group {group}"
                if replica is None or state is None:
                    yield f"{where} has no state at a leader"
                elif not state.owner:
                    yield f"{where} has no owner"
                elif state.settled_through < (head := replica.index.position(calls.origin.context)):
                    yield f"{where}: its checkpoint is {state.settled_through} of {head}"
                elif state.replays:
                    yield f"{where}: positions {state.replays} are not replayed"

    def members_leaving(self) -> Iterator[str]:
        """Describe the members that have not finished leaving."""
        for application in self._applications:
            yield from (f"{worker.what} does not leave its group" for worker in application.workers if worker.leaving)

    def end_consumers(self) -> None:
        """Close all subscriptions and group members permanently."""
        for application in self._applications:
            for consumer in application.consumers:
                consumer.finish()

    def audit(self) -> None:
        """Ask every replica in service for every stream."""
        application = self._applications[0]
        named = {(each.arguments["context"], name) for each in self._operations for name in streams_of(each)}
        streams = sorted((context, name) for context, name in named if context != TENANT)
        if not application.ready:
            return
        for host in self._world.hosts:
            for context, stream in streams:
                if self._world.replica(host, application.calls[context].partition_of(stream)) is not None:
                    arguments = {"context": context, "stream": stream, "what": "read", "consistency": "any"}
                    arguments |= {"node": host.number, "timeout_ms": AUDIT_TIMEOUT_MS}
                    self._audits += 1
                    number = AUDITS_FROM + self._audits
                    application.do(Operation(number, self._world.now_us, 0, "pinned", arguments))

    def append_to_deleted_contexts(self) -> list[Append]:
        """Begin an append to each context whose deletion was acknowledged. The history leaves them out."""
        application = self._applications[0]
        deleted = {each.context for each in self.records.contexts if each.event is ContextEvent.DELETED}
        appends = []
        for number in sorted(deleted) if application.ready else ():
            calls = application.calls_for(self._everybody.tenants[number])
            appends.append(calls.append("probe", NewEvent("Probed", b"", UUID(int=number)), ANY, None))
            application.machine.start(appends[-1])
        return appends

    def check_own_contexts(self, logs: list[StoredLog]) -> tuple[list[Finding], list[StoredLog]]:
        """Check any contexts that `histories.checker` cannot. Return the findings, and the logs without them."""
        return [], logs

    @property
    def history_of_cores(self) -> History:
        """The history without the direct reads, whose answers no client core has seen."""
        operations = self.records.operations
        reads = [read for read in self.records.reads if operations[read.client, read.number].kind != "pinned"]
        return replace(self.history, reads=reads)

    @property
    def history(self) -> History:
        """Everything that was recorded."""
        records = self.records
        return History(
            records.appends,
            records.reads,
            records.scans,
            records.members,
            records.group_requests,
            records.marks,
            records.contexts,
        )
