"""A cluster of probed nodes with a steady writer, and the cost of each operation on it."""

import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from threading import Event, Thread

import msgspec
from own_cluster import cpu_s_of, status_of
from programs import say

import rewind
from rewind.bench.fleet import BenchError
from rewind_node.tools.local.local_cluster import LocalCluster, LocalNode
from stores.large import probed_node
from stores.large.events import content
from stores.large.many_streams import DAMAGED, partition_of
from stores.large.probed_node import Sample
from stores.rewind_servers import PARTITIONS

PROGRAM = (sys.executable, "-P", probed_node.__file__)
WAIT_S_MAX = 6 * 3600
POLL_S = 0.5
PAUSE_S = 0.05
STEADY_PREFIX = "steady-"
EVENT = rewind.NewEvent(*content(0, 2, "orders")[:2])


class SteadyWriter(Thread):
    """A thread that appends to a new stream twenty times a second. It ends at the first append that fails."""

    def __init__(self, store: rewind.Store) -> None:
        super().__init__(daemon=True)
        self.latencies_s: list[float] = []
        self.error: rewind.RewindError | None = None
        self.stopping = Event()
        self._store = store

    def run(self) -> None:
        """Append until `stopping` is set."""
        while not self.stopping.wait(PAUSE_S):
            began_s = time.monotonic()
            try:
                self._store.append(f"{STEADY_PREFIX}{len(self.latencies_s)}", EVENT, expected=rewind.NO_STREAM)
            except rewind.RewindError as error:
                self.error = error
                return
            self.latencies_s.append(time.monotonic() - began_s)


@dataclass
class Cost:
    """The cost of one operation. The figures of nodes are those of the node with the highest."""

    seconds: float
    node_cpu_s: float
    program_cpu_s: float  # of the commands that it has run, and of this process
    turn_cpu_ms: float
    turn_system_ms: float
    scanned_pages: int
    turn_ms: float
    median_append_ms: float  # of the steady writer
    append_ms: float  # its longest
    memory_bytes: int
    rows: int
    segments: int
    elections: int


class OperatedCluster(LocalCluster):
    """Three nodes on filled data directories. `costs` has the operations that were measured, by name."""

    writer: SteadyWriter

    def __init__(self, directory: Path, port_base: int) -> None:
        super().__init__(directory, partitions=PARTITIONS, port_base=port_base, program=PROGRAM)
        self.directory = directory
        self.costs: dict[str, Cost] = {}
        self._samples: dict[str, list[Sample]] = {}
        self._read_bytes: dict[str, int] = {}
        self._killed_cpu_s = 0.0

    @property
    def leader(self) -> LocalNode:
        """The leader of the partition that has the stream `DAMAGED`."""
        return self.node(status_of(self)["partitions"][partition_of(DAMAGED)]["leader"])

    @property
    def followers(self) -> list[LocalNode]:
        """The other nodes."""
        leader = self.leader
        return [node for node in self.nodes if node is not leader]

    def samples(self, node: LocalNode) -> list[Sample]:
        """Return all that a node's probe has recorded. The first sample is empty."""
        samples, file = self._samples.setdefault(node.name, [Sample()]), node.directory.with_suffix(".probe")
        with file.open("a+b") as lines:
            lines.seek(self._read_bytes.get(node.name, 0))
            for line in filter(lambda line: line.endswith(b"\n"), lines):
                samples.append(msgspec.json.decode(line, type=Sample))
                self._read_bytes[node.name] = self._read_bytes.get(node.name, 0) + len(line)
        return samples

    def latest(self, node: LocalNode) -> Sample:
        """Return a node's newest sample."""
        return self.samples(node)[-1]

    def run(self, package: str, *words: object) -> str:
        """Run `rewind` or `rewind_node`, and return its output."""
        servers = ("--servers", self.servers) if package == "rewind" else ()
        command = [sys.executable, "-P", "-m", package, *servers, *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise BenchError(f"`{' '.join(command[3:])}` has failed: {done.stdout[-2000:]}{done.stderr[-2000:]}")
        return done.stdout

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition, and raise if a node exits or an append fails meanwhile."""
        deadline_s = time.monotonic() + WAIT_S_MAX
        while not condition():
            self._check_running()
            self._check_writer()
            if time.monotonic() > deadline_s:
                raise BenchError(f"an operation has not ended within {WAIT_S_MAX} s")
            time.sleep(POLL_S)

    def _check_writer(self) -> None:
        if self.writer.error is not None:
            raise BenchError(f"an append has failed: {self.writer.error}")

    @contextmanager
    def measuring(self, name: str) -> Iterator[None]:
        """Record the cost of the block's operation."""
        firsts = {node.name: len(self.samples(node)) for node in self.nodes}
        cpu_s = {node.pid: cpu_s_of(node) for node in self.nodes}
        began_s, own_cpu_s, appends = time.monotonic(), self._own_cpu_s(), len(self.writer.latencies_s)
        yield
        seconds, program_cpu_s = time.monotonic() - began_s, self._own_cpu_s() - own_cpu_s
        node_cpu_s = max(cpu_s_of(node) - cpu_s.get(node.pid, 0) for node in self.nodes)
        latencies_s = self.writer.latencies_s[appends:] or [0]
        time.sleep(2 * probed_node.INTERVAL_S)
        self._check_writer()
        samples = [each for node in self.nodes for each in self.samples(node)[firsts.get(node.name, 0) :]]
        longest, scanned = max(samples, key=lambda each: each.turn_cpu_ms), [each.scanned_pages for each in samples]
        self.costs[name] = Cost(
            seconds=seconds,
            node_cpu_s=node_cpu_s,
            program_cpu_s=program_cpu_s,
            turn_cpu_ms=longest.turn_cpu_ms,
            turn_system_ms=longest.turn_system_ms,
            scanned_pages=max(scanned) - min(scanned),
            turn_ms=max(each.turn_ms for each in samples),
            median_append_ms=1000 * median(latencies_s),
            append_ms=1000 * max(latencies_s),
            memory_bytes=max(each.memory_bytes for each in samples),
            rows=max(each.rows for each in samples),
            segments=max(each.segments for each in samples),
            elections=sum(each.elections for each in samples),
        )
        say(f"{name}: {self.costs[name]}")

    def kill(self, node: LocalNode) -> None:
        """Kill a node with `kill -9`."""
        before_s = self._own_cpu_s()
        super().kill(node)
        self._killed_cpu_s += self._own_cpu_s() - before_s

    def _own_cpu_s(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime - self._killed_cpu_s
