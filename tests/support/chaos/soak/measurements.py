"""The soak's measurements: the same figures for a window at the start and one at the end, both without faults."""

import os
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from chaos.nodes import anonymous_bytes
from chaos.soak.counting import IN_NODES
from chaos.soak.deployment import Deployment
from chaos.soak.site import Journal, Site

WINDOW_S = 600
SAMPLE_S = 1.0
COUNT_FACTOR_MAX = 1.1  # times the first window's count
TIME_FACTOR_MAX = 2  # The speed of a virtual machine can vary by a fifth.
COUNTS = (*(f"calls, {name}" for name in ("command", *IN_NODES)), "reads a command", "appends a command")
WARM_UP = 2500  # After so many commands of a window, the clients and the nodes have cached nearly all accounts.
# The first window counts only the next 100 seconds, while the indexes have few segments. Merges and rebuilt replicas
# make that number rise and fall, so the rest of that window may have as many as the last one, which counts throughout.
FIRST_COMMANDS, LAST_COMMANDS = slice(WARM_UP, WARM_UP + 4000), slice(WARM_UP, None)


@dataclass(frozen=True)
class Usage:
    """A process in a window: the medians of its anonymous memory and descriptors, and its CPU time for a command."""

    pid: int
    memory_mb: float
    descriptors: float
    cpu_ms: float


@dataclass(frozen=True)
class Window:
    """The figures of one window. `command_ms` is the median, and `fixed_work_ms` the mean of `_fixed_work_ms`.

    `counts` do not depend on the machine's speed; see `_counts`.
    """

    seconds: int
    commands_per_s: float
    command_ms: float
    fixed_work_ms: float
    processes: dict[str, Usage]
    counts: dict[str, float]


def measure(deployment: Deployment, seconds: int, counted: slice) -> Window:
    """Supervise the deployment for a while, and return its figures. A window too short for `counted` counts all."""
    samples, fixed_work_ms, begun_s = defaultdict(list), [], time.monotonic()
    while (ended_s := time.monotonic()) < begun_s + seconds:
        deployment.supervise()
        for name, pid in deployment.pids.items():
            with suppress(OSError):  # `supervise` reports a process that has just exited.
                samples[name, pid].append(_sample(pid))
        fixed_work_ms.append(_fixed_work_ms())
        time.sleep(SAMPLE_S)
    commands = [(float(at), float(took)) for at, took in deployment.site.read(Journal.COMMANDS)]
    ends_s = [at_s for at_s, _ in commands if begun_s <= at_s < ended_s]
    took_s = [took_s for at_s, took_s in commands if begun_s <= at_s < ended_s]
    processes = {}
    for (name, pid), rows in samples.items():
        if rows and name != "exporter child":  # That is another process in each export.
            memory, descriptors, cpu_s = zip(*rows, strict=True)
            cpu_ms = 1000 * (cpu_s[-1] - cpu_s[0]) / max(1, len(took_s))
            processes[name] = Usage(pid, median(memory) / 1e6, median(descriptors), cpu_ms)
    rate = len(took_s) / (ended_s - begun_s)
    counts = _counts(deployment.site, ends_s[counted] or ends_s)
    return Window(seconds, rate, 1000 * median(took_s or [0]), mean(fixed_work_ms), processes, counts)


def _counts(site: Site, ends_s: list[float]) -> dict[str, float]:
    """Return the typical Python calls of each kind of work, and the requests for a command, while these commands ended.

    What is typical is the mean of the cheapest four fifths. It leaves out rare work such as the fold of a whole stream,
    and unlike a median it does not jump between two equally common values.
    """
    calls, begun_s, ended_s = defaultdict(list), min(ends_s, default=0), max(ends_s, default=0)
    for at, name, count in site.read(Journal.CALLS):
        if begun_s <= float(at) <= ended_s:
            calls[name].append(int(count))
    typical = {f"calls, {name}": mean(sorted(own)[: len(own) - len(own) // 5]) for name, own in calls.items()}
    return typical | {f"{name}s a command": len(calls[name]) / max(1, len(ends_s)) for name in ("read", "append")}


def _fixed_work_ms() -> float:
    """Return the CPU time of work that never changes. On an idle virtual machine, it can still double for minutes."""
    begun_s = time.thread_time()
    sorted(map(str, range(10_000)))
    return 1000 * (time.thread_time() - begun_s)


def _sample(pid: int) -> tuple[int, int, float]:
    process = Path(f"/proc/{pid}")
    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    cpu_s = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    return anonymous_bytes(pid), len(list((process / "fd").iterdir())), cpu_s


def slowdowns(first: Window, last: Window) -> Iterator[str]:
    """Yield what has slowed down. Shorter windows are noisy, so only a halt counts in them."""
    if not last.commands_per_s:
        yield "no command has ended in the last window"
    if first.seconds < WINDOW_S:
        return
    if TIME_FACTOR_MAX * last.commands_per_s <= first.commands_per_s:
        yield "the rate of commands has fallen by half or more"
    if last.command_ms >= TIME_FACTOR_MAX * first.command_ms:
        yield "the median command takes twice as long or longer"
    for name in COUNTS:
        before, after = first.counts.get(name), last.counts.get(name)
        if not (before and after):
            yield f"`{name}` was not counted in both windows"
        elif after > COUNT_FACTOR_MAX * before:
            yield f"`{name}` has risen by more than a tenth"


def comparison(first: Window, last: Window) -> Iterator[str]:
    """Yield the lines of a table of both windows."""

    def pair(before: object, after: object, field: str, digits: int = 1) -> str:
        return f"{getattr(before, field):8.{digits}f} → {getattr(after, field):<8.{digits}f}"

    yield f"The first {first.seconds} s → the last {last.seconds} s:"
    yield f"{'commands a second':20}{pair(first, last, 'commands_per_s')}"
    yield f"{'median command, ms':20}{pair(first, last, 'command_ms', 2)}"
    yield f"{'fixed work, CPU ms':20}{pair(first, last, 'fixed_work_ms', 2)}"
    for name in sorted(first.counts.keys() & last.counts.keys()):
        yield f"{name:20}{first.counts[name]:8.2f} → {last.counts[name]:.2f}"
    yield f"{'process':20}{'memory, MB':^19}{'descriptors':^19}{'CPU ms a command':^19}"
    for name in sorted(first.processes.keys() & last.processes.keys()):
        both = before, after = first.processes[name], last.processes[name]
        figures = pair(*both, "memory_mb") + pair(*both, "descriptors", 0) + pair(*both, "cpu_ms", 2)
        yield f"{name:20}{figures}{'' if before.pid == after.pid else 'restarted'}"
