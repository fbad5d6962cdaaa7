"""A model for the logic of backups: logs in memory, a repository in memory, and a seeded scheduler of the runs' steps.

The logs answer the real requests. Files hold a few entries each, so that every backup has several.
"""

import random
from concurrent.futures import Future
from dataclasses import dataclass, field

from simulator.disasters.memory_repository import MemoryRepository

from rewind.backup.purging import Purge
from rewind.backup.run import Backup, Policy
from rewind.backup.source import Source
from rewind.backup.verification import Verifier, list_chains
from rewind.core.order.cuts import CutRequest, CutResult
from rewind.core.pool.routing import Leader, Routing
from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.errors import RepositoryError
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.repository import HiddenFile
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import COUNTER_BITS, microseconds
from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_cluster.lineage import Ancestor, ForkPoint, Lineage
from rewind_cluster.protocol.client_messages import BackupNoted, GetMap, LogIs, NoteBackup, ReadLog
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.protocol.ranges import CutRow

START_US = 1_800_000_000_000_000
PARTITIONS = 2
ENTRIES_PER_READ = 2
PAGE_FILES = 4


class Logs:
    """A cluster's committed logs. Each partition has a leader of its own, with its own clock."""

    def __init__(self, model, cluster_id, ancestor=None):
        self.model = model
        self.cluster_id = cluster_id
        forks = (ForkPoint(0, NO_DIGEST, 0, 1, (0,)),) * (PARTITIONS + 1)
        self.lineage = ancestor and Lineage((Ancestor(ancestor, 0, (0,) * len(forks)),), forks, 0, 1, (), (b"",))
        self.entries = [[] for _ in range(PARTITIONS + 1)]
        self.clocks = [0] * (PARTITIONS + 1)
        self.ahead_us = [0] * (PARTITIONS + 1)  # of the leaders' wall clocks
        self.reported_us = 0
        self.running_since_us = None
        self._problem = 0, ""
        self.reads = 0
        self.term = 1
        self.gaps = {}  # by partition
        self.routing = Routing()
        self.routing.partitions = tuple(range(1, PARTITIONS + 1))
        for partition in range(PARTITIONS + 1):
            self.routing.addresses[f"n{partition}"] = f"host{partition}:7070"
            self.routing.learn_leader(partition, Leader(1, f"n{partition}"), reported_by="")
            self.append(partition)

    @property
    def problem(self):
        """The problem that the status would show."""
        return self._problem[1] if self._problem[0] > self.reported_us else ""

    def _read_clock(self, partition):
        wall = (self.model.now_us + self.ahead_us[partition]) << COUNTER_BITS
        self.clocks[partition] = max(self.clocks[partition] + 1, wall)
        return self.clocks[partition]

    def append(self, partition=None, count=1):
        """Add entries with one event each, by default to every data partition."""
        for number in self.routing.partitions if partition is None else [partition]:
            for _ in range(count):
                self.add(number, b"confidential" + self.model.random.randbytes(8), event_count=1 if number else 0)

    def add(self, partition, body, **fields):
        log = self.entries[partition]
        entry = Entry.build(
            EntryKind.RECORDS,
            term=self.term,
            index=len(log) + 1,
            timestamp=self._read_clock(partition),
            previous_digest=log[-1].digest if log else NO_DIGEST,
            body=body,
            **fields,
        )
        log.append(entry)

    def compact(self, partition, first, last):
        """Add an entry that stands for a snapshot, and let readers get a gap in place of some entries."""
        self.append(partition)
        log = self.entries[partition]
        self.gaps[partition] = log[last - 1].as_gap(first, log[first - 1].previous_digest, len(log))

    def _read(self, partition, first, last):
        gap, entries = self.gaps.get(partition), self.entries[partition][first - 1 : last]
        served = {
            each.index: each
            for each in (gap if gap and gap.first_index <= e.index <= gap.index else e for e in entries)
        }
        return list(served.values())[:ENTRIES_PER_READ]

    def until(self, time_us):
        return [[entry for entry in log if microseconds(entry.timestamp) <= time_us] for log in self.entries]

    def answer(self, request):
        if isinstance(request, CutRequest):
            return self._cut(request)
        message = request.make(1, 0)
        if isinstance(message, GetMap):
            return None
        if isinstance(message, NoteBackup):
            self.reported_us = max(self.reported_us, microseconds(message.timestamp))
            if message.problem:
                self._problem = microseconds(message.found_at), message.problem
            return request.accept(BackupNoted(1, self.running_since_us), [])
        if isinstance(message, ReadLog):
            self.reads += 1
            entries = self._read(message.partition, message.first, message.last)
            node = NodeInfo("0" * 32, "n1", "host:7070", "host:7071", "host:7072", {})
            first = BootstrapRecord(self.cluster_id, PARTITIONS, 1, (node,), self.lineage)
            record = b"" if message.partition else first.pack()
            return request.accept(LogIs(1, entries[-1].index, record), [b"".join(entry.data for entry in entries)])
        raise AssertionError(message)

    def _cut(self, request):
        highest = max(map(self._read_clock, request.partitions)) | ((1 << COUNTER_BITS) - 1)
        self.clocks = [highest] * len(self.clocks)
        return CutResult(highest, {p: CutRow(p, len(self.entries[p]), highest) for p in request.partitions})


class Storage(MemoryRepository):
    """A repository that lists in pages, and refuses the operations named in `refused`.

    Listings lack the paths in `unlisted`, to which `lists_late` adds each new file. With `interrupts_writes`, a write
    leaves only a file in `temporary`. `written` keeps every file as it was written.
    """

    def __init__(self):
        super().__init__()
        self.refused, self.unlisted = set(), set()
        self.lists_late = self.interrupts_writes = False
        self.temporary, self.written = {}, {}
        self.listings = []  # the number of files in each
        self.between_pages = self.after_change = lambda: None

    def _check(self, operation):
        if operation in self.refused:
            raise RepositoryError(f"memory: cannot {operation}: access denied")

    def list_files(self, folder="", after="", on_unreadable=None):
        self._check("list")
        found = []
        while page := super().list_files(folder, found[-1].path if found else after, on_unreadable)[:PAGE_FILES]:
            found += page
            self.between_pages()
        self.listings.append(len(found))
        return [file for file in found if file.path not in self.unlisted]

    def hidden_files(self, folder=""):
        temporary = [HiddenFile(path, "temporary", True) for path in self.temporary if path.startswith(folder)]
        return super().hidden_files(folder) + temporary

    def read(self, path, start, end):
        self._check("read")
        return super().read(path, start, end)

    def write(self, path, data):
        self._check("write")
        self.written[path] = data
        if self.interrupts_writes:
            self.temporary["/.".join(path.rsplit("/", 1))] = data
            return
        super().write(path, data)
        if self.lists_late:
            self.unlisted.add(path)
        self.after_change()

    def delete(self, path):
        self._check("delete")
        self.temporary.pop(path, None)
        super().delete(path)
        self.after_change()


@dataclass(eq=False)
class Process:
    """One `rewind backup` process: its runtime, its output, and the steps that it runs."""

    model: Model
    ahead_us: int = 0
    points: list = field(default_factory=list)
    warnings: list = field(default_factory=list)
    operations: list = field(default_factory=list)  # started, and not yet carried out
    steps: object = None
    awaited: Future | None = None
    result: object = None
    backup: Backup | None = None

    def call(self, function):
        self.operations.append((future := Future(), function))
        return future

    def send(self, request):
        return self.call(lambda: self.model.logs.answer(request))

    def wall_us(self):
        return self.model.now_us + self.ahead_us

    def monotonic_us(self):
        return self.model.now_us - START_US

    def random_bytes(self, count):
        return self.model.random.randbytes(count)

    def recovery_point(self, point):
        self.points.append(point)
        self.model.reported.append(point)

    def warn(self, text):
        self.warnings.append(text)

    def progress(self, progress):
        assert 0 <= progress.done <= progress.total

    def start(self, steps=None, **options):
        self.steps, self.awaited = steps or self.backup.run(**options), None
        return self

    def step(self):
        """Carry out one operation, or resume the steps. Return False once they have ended."""
        self.model.advance(1)
        if self.awaited is not None and not self.awaited.done():
            self.carry_out(self.model.random.randrange(len(self.operations)))
            return True
        try:
            self.awaited = next(self.steps)
        except StopIteration as stop:
            self.result = stop.value
            return False
        return True

    def carry_out(self, place):
        future, function = self.operations.pop(place)
        try:
            future.set_result(function())
        except Exception as error:  # noqa: BLE001 - the steps raise it
            future.set_exception(error)

    def run_until(self, condition):
        while not condition():
            assert self.step(), "the run ended first"
        return self

    def finish(self):
        while self.step():
            pass
        return self

    @property
    def point(self):
        return self.points[-1]


class Model:
    """A cluster and a repository on one clock."""

    def __init__(self, seed=1):
        self.random = random.Random(seed)
        self.now_us = START_US
        self.reported = []
        self.logs = Logs(self, "c" * 32)
        self.repository = Storage()
        self.logs.append(count=5)

    def advance(self, duration_us):
        self.now_us += duration_us

    def replace_cluster(self, *, is_restored=False):
        self.logs = Logs(self, "d" * 32, self.logs.cluster_id if is_restored else None)

    def process(self, ahead_us=0, **policy):
        process = Process(self, ahead_us)
        process.backup = Backup(
            process, Source(process, self.logs, 10_000_000), self.repository, Policy(**policy), process
        )
        return process

    def run(self, *, full=False, **policy):
        """Append a little, and run a backup in a new process to its end."""
        self.logs.append()
        return self.process(**policy).start(full=full).finish()

    def start_purge(self):
        process = self.process(keep_us=0)
        purge = Purge(process, Source(process, self.logs, 10_000_000), self.repository)
        return process.start(purge.run(process.backup))

    def start_verify(self, keys=(), ahead_us=0):
        process = Process(self, ahead_us)

        def steps():
            verifier = Verifier(process, self.repository, keys, process.warn)
            verdicts = []
            for chain in (yield from list_chains(process, self.repository, "")):
                verdicts.append((yield from verifier.verify(chain, lambda _: iter(()))))  # noqa: PERF401 - it yields
            return verdicts

        return process.start(steps())

    def verify(self, **options):
        """Return the verdicts of all chains."""
        return self.start_verify(**options).finish().result

    @property
    def chains(self):
        return chains_in(MemoryRepository.list_files(self.repository))

    @property
    def chain_names(self):
        return [chain.name for chain in self.chains]

    def corrupt(self, path, place=-1):
        data = bytearray(self.repository.files[path])
        data[place] ^= 1
        self.repository.files[path] = bytes(data)

    def assert_restorable(self, time_us, keys=()):
        """Assert that a chain covers a time, and that each that does has exactly the cluster's entries up to it."""
        paths = [chain.path_to(file) for chain in self.chains for file in chain.points_covering(time_us)]
        assert paths, "no chain covers a reported recovery point"
        for path in paths:
            logs = [[] for _ in self.logs.entries]
            for name in path:
                file = BackupFile(self.repository, name, keys)
                for block, entries in file.read_blocks(file.table.blocks):
                    logs[block.partition] += [entry for entry in entries if microseconds(entry.timestamp) <= time_us]
            assert logs == self.logs.until(time_us), "a recovery point lacks an entry that is stamped up to it"
