"""The machine's load before a benchmark, and the CPU and memory usage of processes.

Memory is measured as RssAnon. Mapped files, above all LMDB's pages, do not count, because the kernel can drop them.
"""

import os
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

with suppress(ModuleNotFoundError):  # `--help` works without the extra; a run checks for it first.
    import psutil

SAMPLE_S = 1.0  # long enough to resolve one percent of a CPU
BUSY_PERCENT = 5.0  # A process that uses less of one CPU is not listed.
TROUBLE_PERCENT = 20.0  # If all other processes together use more of one CPU, the figures are unreliable.
BUSIEST_MAX = 3
NAME_CHARS_MAX = 60


@dataclass(frozen=True, slots=True)
class Busy:
    """A busy process, and its usage in percent of one CPU."""

    pid: int
    name: str
    percent: float

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid}) {self.percent:.0f} %"


@dataclass(frozen=True, slots=True)
class MachineLoad:
    """The load from other processes on the machine during one sample."""

    cores: int
    load_average: tuple[float, ...]  # empty if the system does not report it
    busy_percent: float
    busiest: tuple[Busy, ...]

    @property
    def is_trouble(self) -> bool:
        """Whether the other load would distort a benchmark."""
        return self.busy_percent > TROUBLE_PERCENT

    @property
    def summary(self) -> str:
        """The load in one line, without the names of processes."""
        averages = " ".join(f"{value:.2f}" for value in self.load_average) or "unknown"
        return (
            f"{self.cores} cores, load average {averages}, {self.busy_percent:.0f} % of a core busy with other things"
        )

    def __str__(self) -> str:
        others = ", ".join(map(str, self.busiest))
        return self.summary + (f": {others}" if others else "")


def sample_machine_load(measured: Collection[psutil.Process], sample_s: float = SAMPLE_S) -> MachineLoad:
    """Sample the CPU usage of all processes, except this one, the `measured` ones, and their children."""
    before = _cpu_by_process(psutil.process_iter())
    time.sleep(sample_s)
    ours = {process.pid for root in (psutil.Process(), *measured) for process in (root, *_children(root))}
    busy: list[Busy] = []
    for process, used_s in _cpu_by_process(psutil.process_iter()).items():
        percent = 100 * (used_s - before.get(process, 0.0)) / sample_s
        if percent > 0 and process.pid not in ours:
            busy.append(Busy(process.pid, _name(process), percent))
    busy.sort(key=lambda each: -each.percent)
    return MachineLoad(
        cores=os.cpu_count() or 1,
        load_average=_load_average(),
        busy_percent=round(sum(each.percent for each in busy), 1),
        busiest=tuple(each for each in busy if each.percent >= BUSY_PERCENT)[:BUSIEST_MAX],
    )


def _load_average() -> tuple[float, ...]:
    try:
        return tuple(psutil.getloadavg())
    except OSError, RuntimeError:  # Windows has it only if its performance counters are on.
        return ()


def _children(process: psutil.Process) -> list[psutil.Process]:
    try:
        return list(process.children(recursive=True))
    except psutil.Error:
        return []


def _cpu_by_process(processes: Iterable[psutil.Process]) -> dict[psutil.Process, float]:
    found: dict[psutil.Process, float] = {}
    for process in processes:
        with suppress(psutil.Error):  # The process has exited, or access is denied.
            times = process.cpu_times()
            found[process] = times.user + times.system
    return found


def _name(process: psutil.Process) -> str:
    try:
        words = process.cmdline() or [process.name()]
    except psutil.Error:
        return "?"
    words[0] = os.path.basename(words[0])  # noqa: PTH119 - a word of a command line, not a path of ours
    return " ".join(" ".join(words).split())[:NAME_CHARS_MAX]


def anonymous_bytes(pid: int | None = None) -> int:
    """Return the memory of a process, by default this one, without mapped files."""
    memory = psutil.Process(pid).memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))  # Only Linux counts mapped files separately.


def cpu_seconds(processes: Iterable[psutil.Process]) -> float:
    """Return the CPU time that processes have used, leaving out those that have exited."""
    return sum(_cpu_by_process(processes).values(), 0.0)
