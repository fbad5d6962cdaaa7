"""Statistics: from the client processes' results of each run to medians and spread over the runs.

Rates and latencies are measured by the clients. A rate covers the time from the first client's start to the last
answer or failure. CPU time and memory are those of the clients and of the nodes on this machine; the figures of other
nodes are left out, never estimated.

The growth of the data files is given per byte of events. A file first reuses its free space, so only long runs show it.
"""

import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rewind.bench.latencies import Counts, Histogram, Latencies, merged, total
from rewind.bench.nodes import Usage
from rewind.bench.tasks import TaskResult
from rewind.bench.timeline import Point

MIB = 1 << 20
US = 1_000_000
RATE = "a second"  # The names of all rate figures end with this.
HELD_BACK_SHARE_MAX = 0.01  # With a greater share of late starts, these can decide a p99.
SPREAD_MAX = 0.2  # A warning is given if the runs differ by more than this share of their median.
NO_ONE_LEADER = "(changed or unknown)"


@dataclass(frozen=True, slots=True)
class MeasuredRun:
    """One run: the client processes' results, and the local nodes' resource usage before and after it.

    `more` has histograms and `notes` has counts, by name, that are computed from the results of several processes.
    `event_bytes` is None if nothing was written. `leaders` has the partitions that one node led before and after it.
    """

    outcomes: Sequence[TaskResult]
    before: Usage
    after: Usage
    event_bytes: int | None = None
    more: Mapping[str, Histogram] = field(default_factory=dict)
    notes: Mapping[str, int] = field(default_factory=dict)
    leaders: Mapping[int, str] = field(default_factory=dict)
    timeline: Sequence[Point] = ()

    @property
    def seconds(self) -> float:
        """The time from the first client's start to the last client's last answer."""
        return max(each.ended_s for each in self.outcomes) - min(each.began_s for each in self.outcomes)

    @property
    def done(self) -> Counter[str]:
        """Acknowledged or answered operations, by kind."""
        return sum((Counter(each.done) for each in self.outcomes), Counter())

    @property
    def events(self) -> Counter[str]:
        """The events of those operations, by kind."""
        return sum((Counter(each.events) for each in self.outcomes), Counter())

    @property
    def failures(self) -> Counter[str]:
        """Failure counts by cause, including scheduled operations that never started."""
        failures = sum((Counter(each.failures) for each in self.outcomes), Counter())
        failures["not begun in time"] += sum(each.not_begun for each in self.outcomes)
        return +failures  # The unary plus drops counts of zero.

    def latencies(self) -> dict[str, Histogram]:
        """Return a histogram of each kind of operation, of all clients."""
        kinds = sorted({kind for each in self.outcomes for kind in each.latencies})
        return {
            kind: merged(each.latencies[kind] for each in self.outcomes if kind in each.latencies) for kind in kinds
        } | dict(self.more)


def figures_of(run: MeasuredRun) -> dict[str, float]:
    """Return the figures of one run, by name. Unknown figures are left out."""
    figures: dict[str, float] = {"seconds": run.seconds}
    for kind, count in run.done.items():
        figures[f"{kind}s {RATE}"] = count / run.seconds
    for kind, count in run.events.items():
        if count != run.done.get(kind):  # With one event per operation, this would repeat the rate above.
            figures[f"{kind} events {RATE}"] = count / run.seconds
    for kind, histogram in run.latencies().items():
        for name, value in histogram.quantiles_ms().items():
            figures[f"{kind} {name}, ms"] = value
    return figures | _costs(run) | _memory(run) | _disk(run) | {name: float(count) for name, count in run.notes.items()}


def _costs(run: MeasuredRun) -> dict[str, float]:
    events = sum(run.events.values()) or sum(run.done.values())
    if not events:
        return {}
    nodes = {
        name: used_s - run.before.cpu_s[name]
        for name, used_s in run.after.cpu_s.items()
        if name in run.before.cpu_s and used_s >= run.before.cpu_s[name]  # It falls if a child process has exited.
    }
    clients_s = sum(each.cpu_s for each in run.outcomes)
    costs = {f"processor time of {name}, µs/event": used_s / events * US for name, used_s in nodes.items()}
    costs["processor time of clients, µs/event"] = clients_s / events * US
    if nodes:
        costs["processor time of all, µs/event"] = (clients_s + sum(nodes.values())) / events * US
    return costs


def _memory(run: MeasuredRun) -> dict[str, float]:
    """Return the memory figures. RssAnon is Linux's name for a process's resident memory without mapped files."""
    memory = {f"RssAnon of {name}, MiB": size / MIB for name, size in run.after.anonymous_bytes.items()}
    early, peak = (
        max(size) for size in zip(*((each.early_bytes, each.most_bytes) for each in run.outcomes), strict=True)
    )
    if early != peak:
        memory["RssAnon of a client, early, MiB"] = early / MIB
    memory["RssAnon of a client, most, MiB"] = peak / MIB
    return memory


def _disk(run: MeasuredRun) -> dict[str, float]:
    written = run.events.get("append", 0) * (run.event_bytes or 0)
    if not written:
        return {}
    return {
        f"disk of {name}, bytes per byte of events": (size - run.before.disk_bytes[name]) / written
        for name, size in run.after.disk_bytes.items()
        if name in run.before.disk_bytes
    }


@dataclass(frozen=True, slots=True)
class Spread:
    """The median and range of one figure over several runs."""

    median: float
    lowest: float
    highest: float

    @property
    def is_wide(self) -> bool:
        """Whether the runs lie far apart."""
        return self.highest - self.lowest > SPREAD_MAX * abs(self.median)


def spreads_of(figures: Sequence[Mapping[str, float]]) -> dict[str, Spread]:
    """Return the spread of each figure that every run has."""
    names = [name for name in figures[0] if all(name in each for each in figures)]
    return {
        name: Spread(statistics.median(values), min(values), max(values))
        for name in names
        for values in [[each[name] for each in figures]]
    }


class LeaderFigures(NamedTuple):
    """The successful operations on the partitions that one node has led."""

    partitions: list[int]
    rate: float
    p99_ms: float | None


def _by_leader(runs: Sequence[MeasuredRun]) -> dict[str, LeaderFigures]:
    """Return the figures of each leader over all runs, also of one that has answered nothing."""
    partitions: dict[str, set[int]] = {}
    counts: dict[str, list[Counts]] = {}
    for run in runs:
        for partition in {*run.leaders, *(int(key) for each in run.outcomes for key in each.by_partition)}:
            leader = run.leaders.get(partition, NO_ONE_LEADER)
            partitions.setdefault(leader, set()).add(partition)
            counts.setdefault(leader, []).extend(each.by_partition.get(str(partition), []) for each in run.outcomes)
    seconds, latencies = sum(run.seconds for run in runs), {name: Latencies(counts[name]) for name in sorted(counts)}
    return {
        name: LeaderFigures(sorted(partitions[name]), each.count / seconds, each.p99_ms())
        for name, each in latencies.items()
    }


@dataclass(frozen=True, slots=True)
class Findings:
    """The results of a benchmark. `settings`: its options; `machine`: the machine's load before it.

    `runs` has each run's figures by name, and `spreads` their medians and ranges. `per_run` has each run's histograms
    by kind of operation, and `latencies` their sums.
    """

    workload: str
    settings: Mapping[str, Any]
    machine: str
    warnings: Sequence[str]
    runs: Sequence[Mapping[str, float]]
    spreads: Mapping[str, Spread]
    latencies: Mapping[str, Histogram]
    per_run: Sequence[Mapping[str, Histogram]]
    failures: Mapping[str, int]
    leaders: Mapping[str, LeaderFigures] = field(default_factory=dict)
    timeline: Sequence[Point] = ()

    @property
    def is_clean(self) -> bool:
        """Whether nothing that was acknowledged is missing."""
        return not any(name in self.failures for name in DATA_FAILURES)


# These failures mean wrong results, and fail the benchmark.
DATA_FAILURES = ("lost", "doubled", "never delivered", "events missing")


def findings_of(
    workload: str, settings: Mapping[str, Any], machine: str, warnings: Sequence[str], runs: Sequence[MeasuredRun]
) -> Findings:
    """Combine the runs of a benchmark into its results."""
    failures = sum((run.failures for run in runs), Counter[str]())
    for run in runs:
        failures.update({name: count for name, count in run.notes.items() if name in DATA_FAILURES and count})
    figures = [figures_of(run) for run in runs]
    # A run in which nothing succeeded has a rate too.
    rates = dict.fromkeys(name for each in figures for name in each if name.endswith(RATE))
    for each in figures:
        for name in rates or [f"{workload if workload in ('command', 'read') else 'append'}s {RATE}"]:
            each.setdefault(name, 0.0)
    spreads = spreads_of(figures)
    per_run, leaders = [run.latencies() for run in runs], _by_leader(runs)
    return Findings(
        workload=workload,
        settings=settings,
        machine=machine,
        warnings=[*warnings, *_warnings(spreads, failures), *_full_window_warnings(runs, leaders)],
        runs=figures,
        spreads=spreads,
        latencies=totals(per_run),
        per_run=per_run,
        failures=failures,
        leaders=leaders,
        timeline=[point for run in runs for point in run.timeline],
    )


def totals(per_run: Sequence[Mapping[str, Histogram]]) -> dict[str, Histogram]:
    """Return the histogram of each kind over all runs."""
    kinds = dict.fromkeys(kind for each in per_run for kind in each)
    return {kind: total(each[kind] for each in per_run if kind in each) for kind in kinds}


def _warnings(spreads: Mapping[str, Spread], failures: Mapping[str, int]) -> list[str]:
    warnings = [
        f"the runs' {name} lie far apart ({spread.lowest:,.0f} to {spread.highest:,.0f}): repeat it on a quiet machine"
        for name, spread in spreads.items()
        if name.endswith(RATE) and spread.is_wide
    ]
    if failures.get("not begun in time"):
        warnings.append("the rate was not reached: what was not begun in time is in no latency; lower --rate")
    return warnings


def _full_window_warnings(runs: Sequence[MeasuredRun], leaders: Mapping[str, LeaderFigures]) -> list[str]:
    """Return a warning if one slow leader may have delayed the operations for the others, in the shared window."""
    held_back = sum(each.held_back for run in runs for each in run.outcomes)
    if len(leaders) <= 1 or held_back <= HELD_BACK_SHARE_MAX * sum(run.done.total() for run in runs):
        return []
    line = (
        f"{held_back:,} operations started late, because the limit in flight was reached. All leaders share that "
        "limit, so a slow one raises the p99 of the others too: raise --in-flight to tell them apart"
    )
    return [line]
