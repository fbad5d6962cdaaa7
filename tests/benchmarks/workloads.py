"""The workloads by which every store is measured, with the same client processes, pace and counting."""

import json
import os
import signal
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
from programs import say
from stores.system import Servers

import rewind.bench
from rewind.bench.figures import MeasuredRun, figures_of
from rewind.bench.fleet import BenchError, Fleet
from rewind.bench.live_readers import MODULE as READER_MODULE
from rewind.bench.live_readers import live_readers
from rewind.bench.machine import cpu_seconds
from rewind.bench.nodes import Usage
from rewind.bench.plan import ENDLESS, ENDLESS_S, TIMEOUT_DEFAULT_S, WRITERS, Readers, new_prefix
from rewind.bench.tasks import HISTORY, AppendTask, ClientSpec, CommandTask, EventSpec, FillTask, Pace, ReadTask, Task

# Runs the module in its argument with any installation's client library, but always with this checkout's driver.
LAUNCHER = (
    "import runpy, sys, rewind.bench; "
    f"rewind.bench.__path__ = {list(rewind.bench.__path__)!r}; sys.path.insert(0, {str(Path(__file__).parent)!r}); "
    "runpy.run_module(sys.argv[1], run_name='__main__')"
)
LEAD_S = 0.03  # from handing out tasks to their start: the processes are idle and wait for them
SETTLE_S = 0.15  # between workloads, so that one does not pay for the background work of the one before
COMMAND_EVENTS = 2560  # Each client process fills streams with up to this many, but at least one for each connection.
READERS_WARM_UP_S = 1.0  # A group needs this long to claim its partitions.
CONNECTIONS_WARM_UPS = 6  # each new connection has to reach every partition once
KILL_AFTER_S = 0.3
BEHIND_S = 0.25  # a store that needs this long to finish after the last append was due does not keep the rate
FALLS_BEHIND = "falls behind"

Figures = dict[str, dict[str, float]]  # by workload and name


@dataclass(frozen=True, slots=True)
class Sizes:
    """Seconds of each workload and of a warm-up, the number of events that are read, and their size."""

    seconds: float
    warm_up_s: float
    events: int
    event_bytes: int


@dataclass(frozen=True, slots=True)
class Workload:
    """A load. `in_flight` and `connections` are those of each client process; `rate` is the total a second.

    With a `history`, it consists of commands that read so many events, from a stream or `by_tags`. Those
    `through_app` use `rewind.app` and its cache. Those `at_leader` read with `consistency="leader"` where it exists.
    """

    name: str
    clients: int
    in_flight: int
    batch: int = 1
    connections: int = 1
    rate: float | None = None
    history: int = 0
    by_tags: bool = False
    through_app: bool = False
    at_leader: bool = False
    readers: Readers | None = None


READ = Workload("read", 1, WRITERS)  # these numbers are for appending what is read
READ_BATCHED = Workload("read-batched", 1, 16, 100)
ONE = Workload("one", 1, 1)
RATES = tuple(Workload(f"rate-{rate}", 2, 1024, rate=rate) for rate in (200, 1000, 5000, 15_000))
CONNECTIONS = Workload("connections", 2, 16, connections=16)
COMMAND = replace(CONNECTIONS, name="command", history=HISTORY)
FEW_CONNECTIONS = Workload("connections-8", 2, 4, connections=4)
FEW_COMMANDS = replace(FEW_CONNECTIONS, name="command-8", history=HISTORY)
LEADER_COMMAND = replace(COMMAND, name="command-leader", at_leader=True)
LONG_COMMAND = replace(COMMAND, name="command-500", history=500)
FOLLOWED_COMMAND = replace(COMMAND, name="command-followed", readers=Readers(subscriptions=1, groups=1))
SHARED_COMMAND = Workload("command-16", 1, 16, history=HISTORY)
APP_COMMAND = replace(SHARED_COMMAND, name="command-app", through_app=True)
DCB_COMMAND = replace(SHARED_COMMAND, name="command-dcb", by_tags=True)
SUBSCRIBED = replace(RATES[1], name="subscription", readers=Readers(subscriptions=1))
FIVE_GROUPS = replace(RATES[0], name="five-groups", readers=Readers(groups=5))
SINGLES = Workload("singles", 2, 256)
BATCHES = Workload("batches", 2, 16, 100)
DEEP_BATCHES = Workload("deep-batches", 2, 256, 100)
FAILOVER = Workload("failover", 2, 1024, rate=1000)
# Reading comes first, while every store holds the same events. Failover comes last, because it kills a node.
WORKLOADS = (
    READ,
    READ_BATCHED,
    ONE,
    *RATES,
    SUBSCRIBED,
    FIVE_GROUPS,
    FEW_CONNECTIONS,
    FEW_COMMANDS,
    CONNECTIONS,
    COMMAND,
    LEADER_COMMAND,
    FOLLOWED_COMMAND,
    LONG_COMMAND,
    SHARED_COMMAND,
    APP_COMMAND,
    DCB_COMMAND,
    SINGLES,
    BATCHES,
    DEEP_BATCHES,
    FAILOVER,
)


def clients_of(
    store: str,
    address: Mapping[str, Any] | list[Mapping[str, Any]],
    in_flight: int,
    count: int,
    *,
    paced: bool = False,
    by_tags: bool = False,
    through_app: bool = False,
    at_leader: bool = False,
    connections: int = 1,
    python: str = sys.executable,
) -> Fleet:
    """Return client processes of a store. `paced`: for tasks that keep a rate, with finer timers than usual.

    With a list of addresses, the connections of each process go to them in turn.
    """
    greeting = {"store": store, "address": address, "in_flight": in_flight, "paced": paced, "connections": connections}
    greeting |= {"by_tags": by_tags, "through_app": through_app, "at_leader": at_leader}
    return Fleet(json.dumps(greeting), count, (python, "-P", "-c", LAUNCHER, "client_process"))


def tasks_of(workload: Workload, seconds: float, event_bytes: int, *, appends: int = ENDLESS) -> Sequence[Task]:
    """Return a task for each client, with at most so many appends each. Arrivals at a rate are the same every time."""
    begin_s, prefix = time.monotonic() + LEAD_S, new_prefix(workload.name)
    rate = workload.rate / workload.clients if workload.rate else None
    paces = [Pace(begin_s, seconds, appends, workload.in_flight, rate, seed) for seed in range(workload.clients)]
    if workload.history:
        return [CommandTask(pace) for pace in paces]
    return [
        AppendTask(pace, EventSpec(f"{prefix}-{number}", event_bytes, workload.batch, "none", 1))
        for number, pace in enumerate(paces)
    ]


def measure(servers: Servers, sizes: Sizes, names: Collection[str]) -> Figures:
    """Run the named workloads on a store that has just started. Rates above one that it does not keep are left out."""
    found: Figures = {}
    with ExitStack() as stack:
        session = Session(servers, sizes, stack)
        for workload in WORKLOADS:
            is_hopeless = workload in RATES and any(each.get(FALLS_BEHIND) for each in found.values())
            is_supported = servers.has_live_readers if workload.readers else workload != FAILOVER or servers.fails_over
            is_supported &= servers.has_tags or not workload.by_tags
            is_supported &= servers.has_app or not workload.through_app
            if workload.name in names and is_supported and not is_hopeless:
                found[workload.name] = session.measure(workload)
                say(f"  {workload.name}: {_summary(found[workload.name])}")
    return found


def _summary(figures: Mapping[str, float]) -> str:
    wanted = ("a second", "p50, ms", "max, ms")
    return ", ".join(f"{name} {value:,.1f}" for name, value in figures.items() if name.endswith(wanted))


class Session:
    """A running store and its client processes, which serve several workloads because they are slow to start."""

    def __init__(self, servers: Servers, sizes: Sizes, stack: ExitStack) -> None:
        self._servers = servers
        self._sizes = sizes
        self._stack = stack
        self._fleets: dict[tuple[int, bool, bool, bool, bool], Fleet] = {}

    def measure(self, workload: Workload) -> dict[str, float]:
        """Run one workload and return its figures."""
        fleet, sizes = self._fleet(workload), self._sizes
        if workload in (READ, READ_BATCHED):
            return self._read(fleet, workload)
        if workload.history:
            count = max(workload.connections, min(COMMAND_EVENTS, sizes.events) // workload.history)
            streams = [EventSpec(new_prefix("command"), sizes.event_bytes, 1, "exact", count) for _ in fleet.processes]
            fleet.prepare([FillTask(each, workload.history) for each in streams])
        if workload.readers:
            return self._beside_readers(fleet, workload, workload.readers)
        if sizes.warm_up_s:
            gentle = replace(workload, in_flight=min(workload.in_flight, BATCHES.in_flight), rate=None)
            is_first = workload in (FEW_CONNECTIONS, CONNECTIONS, LEADER_COMMAND)  # to use its connections
            warm_up_s = sizes.warm_up_s * (CONNECTIONS_WARM_UPS if is_first else 1)
            self._run(fleet, tasks_of(gentle, warm_up_s, sizes.event_bytes))
        time.sleep(SETTLE_S)
        victim = self._servers.busiest_leader() if workload == FAILOVER else None
        seconds = 3 * KILL_AFTER_S if victim else sizes.seconds
        run = self._run(fleet, tasks_of(workload, seconds, sizes.event_bytes), victim)
        figures = figures_of(run)
        if workload in RATES:
            figures[FALLS_BEHIND] = float(run.seconds > seconds + BEHIND_S)
        return figures

    def _fleet(self, workload: Workload) -> Fleet:
        connections, paced = workload.connections, workload.rate is not None
        at_leader = workload.at_leader and self._servers.client == "rewind"  # Other stores need no further connections.
        key = connections, paced, workload.by_tags, workload.through_app, at_leader
        if key not in self._fleets:
            servers, in_flight = self._servers, SINGLES.in_flight if connections == 1 else 1
            fleet = clients_of(
                servers.client,
                servers.address(),
                in_flight,
                2,
                paced=paced,
                by_tags=workload.by_tags,
                through_app=workload.through_app,
                at_leader=at_leader,
                connections=connections,
                python=servers.python,
            )
            self._fleets[key] = self._stack.enter_context(fleet)
        return self._fleets[key]

    def _run(self, fleet: Fleet, tasks: Sequence[Task], victim: int | None = None) -> MeasuredRun:
        before, used = self._usage(), fleet.processes[: len(tasks)]
        for process, task in zip(used, tasks, strict=True):
            process.give(task)
        if victim:
            time.sleep(KILL_AFTER_S)
            os.kill(victim, signal.SIGKILL)
        run = MeasuredRun([process.outcome() for process in used], before, self._usage())
        if failures := {name: count for each in run.outcomes for name, count in each.failures.items()}:
            raise BenchError(f"operations failed: {failures}")
        return run

    def _beside_readers(self, fleet: Fleet, workload: Workload, wanted: Readers) -> dict[str, float]:
        sizes, servers = self._sizes, self._servers
        client = ClientSpec(servers.address()["servers"], "default", TIMEOUT_DEFAULT_S)
        with live_readers(client, wanted, (servers.python, "-P", "-c", LAUNCHER, READER_MODULE)) as readers:
            readers.catch_up(self._run(fleet, tasks_of(workload, READERS_WARM_UP_S, sizes.event_bytes)).outcomes)
            time.sleep(SETTLE_S)
            return figures_of(readers.added_to(self._run(fleet, tasks_of(workload, sizes.seconds, sizes.event_bytes))))

    def _read(self, fleet: Fleet, fill: Workload) -> dict[str, float]:
        """Append events, read them again and again for the time of a workload, and return the median read."""
        sizes = self._sizes
        self._run(fleet, tasks_of(fill, ENDLESS_S, sizes.event_bytes, appends=-(-sizes.events // fill.batch)))
        time.sleep(SETTLE_S)
        runs: list[MeasuredRun] = []
        while sum(run.seconds for run in runs) < sizes.seconds / 2:
            runs.append(self._run(fleet, [ReadTask(0.0, sizes.events, decode=False)]))
            if runs[-1].events["read"] != sizes.events:
                raise BenchError(f"{runs[-1].events['read']:,} of {sizes.events:,} stored events were read")
        return figures_of(sorted(runs, key=lambda run: run.seconds)[len(runs) // 2])

    def _usage(self) -> Usage:
        roots = [psutil.Process(pid) for pid in self._servers.pids()]
        children = [child for root in roots for child in root.children(recursive=True)]
        return Usage(cpu_s={"servers": cpu_seconds([*roots, *children])})
