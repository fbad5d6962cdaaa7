"""The soak's measurements: the same figures for a window at the start and one at the end, both without faults."""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from chaos.nodes import anonymous_bytes
from chaos.soak.counting import COUNTED_SHARE
from chaos.soak.deployment import Deployment
from chaos.soak.site import Journal, Site

WINDOW_S = 600
SAMPLE_S = 1.0
COUNT_FACTOR_MAX = 1.1  # times the first window's count
RATE_SHARE_MIN = 0.5  # of the first window's rate. The speed of a virtual machine can vary by a fifth.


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


def measure(deployment: Deployment, seconds: int) -> Window:
    """Supervise the deployment for a while, and return its figures."""
    samples, fixed_work_ms, begun_s = defaultdict(list), [], time.monotonic()
    while (ended_s := time.monotonic()) < begun_s + seconds:
        deployment.supervise()
        for name, pid in deployment.pids.items():
            with suppress(OSError):  # `supervise` reports a process that has just exited.
                samples[name, pid].append(_sample(pid))
                for child in map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()):
                    samples[f"{name} HTTP", child].append(_sample(child))  # Only nodes have a child.
        fixed_work_ms.append(_fixed_work_ms())
        time.sleep(SAMPLE_S)
    took_s = [float(took) for at, took in deployment.site.read(Journal.COMMANDS) if begun_s <= float(at) < ended_s]
    processes = {}
    for (name, pid), rows in samples.items():
        if rows:
            memory, descriptors, cpu_s = zip(*rows, strict=True)
            cpu_ms = 1000 * (cpu_s[-1] - cpu_s[0]) / max(1, len(took_s))
            processes[name] = Usage(pid, median(memory) / 1e6, median(descriptors), cpu_ms)
    rate = len(took_s) / (ended_s - begun_s)
    counts = _counts(deployment.site, begun_s, ended_s, max(1, len(took_s)))
    return Window(seconds, rate, 1000 * median(took_s or [0]), mean(fixed_work_ms), processes, counts)


def _counts(site: Site, begun_s: float, ended_s: float, commands: int) -> dict[str, float]:
    """Return the typical number of Python calls of each kind of work, and the nodes' requests for a command.

    The calls are those of the window's second half, because a node reads a stream in another way once it has cached it.
    """
    calls, times = defaultdict(list), Counter()
    for at, name, count in site.read(Journal.CALLS):
        times[name] += begun_s <= float(at) < ended_s
        if (begun_s + ended_s) / 2 <= float(at) < ended_s:
            calls[name].append(int(count))
    typical = {f"calls, {name}": _interquartile_mean(own) for name, own in calls.items()}
    return typical | {f"{name}s a command": times[name] / COUNTED_SHARE / commands for name in ("read", "append")}


def _interquartile_mean(values: list[int]) -> float:
    """Return the mean of the middle half. Unlike a median, it does not jump between two equally common values."""
    quarter = len(values) // 4
    return mean(sorted(values)[quarter : len(values) - quarter])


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
    is_full = first.seconds >= WINDOW_S
    if last.commands_per_s <= is_full * RATE_SHARE_MIN * first.commands_per_s:
        yield "the rate of commands has fallen by half or more"
    for name, count in first.counts.items():
        if is_full and last.counts.get(name, 0) > COUNT_FACTOR_MAX * count:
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
