"""Backup machines: the real `Backup` on a simulated client machine, with a repository in memory.

Calls of the repository take time, and a few of them stall or fail, before or after they have taken effect. The machines
are clients of the world, so its faults cut them off and change their clocks too.
"""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any

from rewind.backup.history import RolledBackError
from rewind.backup.run import Backup, Policy, RecoveryPoint
from rewind.backup.runtime import BackupSteps, Progress
from rewind.backup.source import Source
from rewind.core.base.requests import Call, Request
from rewind.errors import RewindError
from rewind_cluster.backups.errors import BackupError, RepositoryError
from simulator.clients.client_machine import ClientMachine
from simulator.disasters.logs import KEYS
from simulator.disasters.memory_repository import MemoryRepository
from simulator.disasters.plans import BACKUP_MACHINES, PAUSE_US
from simulator.plan import Operation
from simulator.world import World

TIMEOUT_US = 3_000_000
CALL_US = (200, 10_000)
STALL_US = (100_000, 1_500_000)
STALL_CHANCE = 0.01
FAILURE_CHANCE = 0.005


@dataclass(frozen=True, slots=True)
class Report:
    """A reported recovery point. `begun_us`: when its run began. `files`: the repository at the time of the report."""

    cluster_id: str
    until_us: int
    begun_us: int
    files: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class Deletion:
    """A deleted file, with the deleting machine's `--keep` and wall clock, and the files that were left."""

    path: str
    keep_us: int | None
    wall_us: int
    reported_us: int  # the newest recovery point that had been reported
    files: Mapping[str, bytes]


class Backups:
    """The backup machines of a world, and the record of what they did to the repository."""

    def __init__(self, world: World, repository: MemoryRepository) -> None:
        self.world = world
        self.repository = repository
        self.reports: list[Report] = []
        self.deletions: list[Deletion] = []
        self.errors: list[Exception] = []
        self.programs: list[BackupProgram] = []

    def start_machines(self) -> None:
        """Add the machines to the world. The workload must have taken its own machines before."""
        world = self.world
        for number in range(BACKUP_MACHINES):
            machine = ClientMachine(world, len(world.hosts) + len(world.clients), f"b{number + 1}")
            world.clients.append(machine)
            machine.start_machine()
            self.programs.append(BackupProgram(self, machine))

    def do(self, operation: Operation) -> None:
        """Start the run that an operation describes."""
        self.programs[operation.client].start(operation.arguments)

    @property
    def busy(self) -> bool:
        """Whether a run is in progress."""
        return any(program.busy for program in self.programs)


class BackupProgram:
    """The program on one machine. It is the `Runtime` and the `Listener` of its `Backup`.

    It keeps its `Backup` from run to run, as `rewind backup run --every` does, until it is killed.
    """

    def __init__(self, backups: Backups, machine: ClientMachine) -> None:
        self.has_faults = True
        self._backups = backups
        self._world = backups.world
        self._machine = machine
        self._backup: Backup | None = None
        self._policy = Policy()
        self._steps: BackupSteps[None] | None = None
        self._begun_us = 0
        self._wall_us = 0  # the highest reading of the wall clock, which faults may set back

    @property
    def busy(self) -> bool:
        """Whether a run is in progress."""
        return self._steps is not None

    def start(self, arguments: Mapping[str, Any]) -> None:
        """Start a run, unless one is in progress. `simulator.disasters.plans` describes the arguments."""
        if self.busy:
            return
        world, keep_ms = self._world, arguments["keep_ms"]
        if self._backup is None:
            self._policy = Policy(KEYS, arguments["full_every_ms"] * 1000, None if keep_ms is None else keep_ms * 1000)
            source = Source(self, self._machine.core, TIMEOUT_US)
            self._backup = Backup(self, source, self._backups.repository, self._policy, self)
        world.note("backup", machine=self._machine.name, **arguments)
        self._begun_us = world.now_us
        self._steps = self._backup.run(full=arguments["full"])
        self._resume_soon(self._steps)
        if "kill_ms" in arguments:
            world.at(world.now_us + arguments["kill_ms"] * 1000, self.kill)
        if "pause_ms" in arguments:
            world.at(world.now_us + arguments["pause_ms"] * 1000, self._machine.pause, PAUSE_US)

    def kill(self) -> None:
        """Kill the program. The calls of the repository that it has started still take effect."""
        self._backup = self._steps = None
        self._machine.restart()

    def _resume_soon(self, steps: BackupSteps[None], *_: object) -> None:
        self._machine.tell(partial(self._resume, steps))

    def _resume(self, steps: BackupSteps[None], _now_us: int) -> None:
        if steps is not self._steps:
            return
        try:
            next(steps).add_done_callback(partial(self._resume_soon, steps))
        except StopIteration:
            self._steps = None
        except (BackupError, RewindError) as error:
            self._steps = None
            self._backups.errors.append(error)
            self._world.tally["backups refused" if isinstance(error, RolledBackError) else "backups failed"] += 1
            self._world.note("backup-failed", machine=self._machine.name, error=str(error))

    # The runtime.

    def send(self, request: Request) -> Future[Any]:
        """Start a request to the cluster."""
        future: Future[Any] = Future()

        def done(call: Call) -> None:
            future.set_result(call.result) if call.error is None else future.set_exception(call.error)

        self._machine.on_done(request, done)
        self._machine.start(request)
        return future

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Start a function that uses the repository. It takes effect at one instant between its start and its end."""
        world, random = self._world, self._machine.random
        future: Future[T] = Future()
        stalls, fails = (self.has_faults and random.random() < chance for chance in (STALL_CHANCE, FAILURE_CHANCE))
        end_us = world.now_us + random.randint(*(STALL_US if stalls else CALL_US))

        def take_effect() -> None:
            try:
                result = self._observed(function)
            except BackupError as error:
                world.at(end_us, future.set_exception, error)
            else:
                if not fails:
                    world.at(end_us, future.set_result, result)
                else:
                    world.at(end_us, future.set_exception, RepositoryError("the repository's answer was lost"))

        if fails and random.random() < 0.5:
            world.at(end_us, future.set_exception, RepositoryError("the repository is unreachable"))
        else:
            world.at(random.randint(world.now_us, end_us), take_effect)
        return future

    def _observed[T](self, function: Callable[[], T]) -> T:
        """Call a function, and record the files that it deletes."""
        backups, files = self._backups, self._backups.repository.files
        before = set(files)
        result = function()
        reported_us = max((report.until_us for report in backups.reports), default=0)
        for path in sorted(before - files.keys()):
            backups.deletions.append(Deletion(path, self._policy.keep_us, self._wall_us, reported_us, dict(files)))
        return result

    def wall_us(self) -> int:
        """Return the machine's wall clock."""
        wall_us = self._machine.clock.wall_us(self._world.now_us)
        self._wall_us = max(self._wall_us, wall_us)
        return wall_us

    def monotonic_us(self) -> int:
        """Return the machine's monotonic clock."""
        return self._machine.monotonic_us

    def random_bytes(self, count: int) -> bytes:
        """Return bytes that follow from the seed."""
        return self._machine.random.randbytes(count)

    # The listener.

    def recovery_point(self, point: RecoveryPoint) -> None:
        """Record a recovery point."""
        world, files = self._world, dict(self._backups.repository.files)
        self._backups.reports.append(Report(point.cluster_id, point.until_us, self._begun_us, files))
        world.tally.update({"recovery points": 1, "chains pruned": len(point.pruned)})
        world.note("recovery-point", machine=self._machine.name, until_us=point.until_us, pruned=point.pruned)

    def warn(self, text: str) -> None:
        """Put a warning into the trace."""
        self._world.note("backup-warning", machine=self._machine.name, text=text)

    def progress(self, progress: Progress) -> None:
        """Ignore the progress of long work."""
