"""The workloads: the tasks that client processes get in each run, and the results that are kept.

Each function that is named after a subcommand of `rewind bench` starts the processes (a `Fleet`), warms up, and
returns the measured runs.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from rewind.bench.figures import RATE, MeasuredRun, figures_of
from rewind.bench.fleet import BenchError, ClientProcess, Fleet, next_start_s
from rewind.bench.live_readers import live_readers
from rewind.bench.nodes import LocalNode, local_nodes, usage_of
from rewind.bench.plan import LoadPlan, MixedPlan, ReadPlan, Runs, SubscribePlan, Target, new_tag
from rewind.bench.position_times import decoded, delays
from rewind.bench.tasks import AppendTask, CommandTask, FillTask, MixedTask, ReadTask, SubscribeTask, Task, TaskResult
from rewind.blocking.store import Store
from rewind.core.feed import NOW

Say = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Bench:
    """The shared state of a workload: the cluster, a store for queries, the local nodes, and a progress callback."""

    target: Target
    store: Store
    nodes: Sequence[LocalNode]
    runs: Runs
    say: Say

    def measure(self, once: Callable[[], MeasuredRun]) -> list[MeasuredRun]:
        """Perform the planned number of runs, and report the rates of each."""
        found = []
        for number in range(1, self.runs.count + 1):
            run = once()
            found.append(run)
            rates = ", ".join(f"{value:,.0f} {name}" for name, value in figures_of(run).items() if name.endswith(RATE))
            self.say(f"run {number} of {self.runs.count}: {rates}")
        return found


@contextmanager
def opened(target: Target, runs: Runs, say: Say) -> Iterator[Bench]:
    """Connect to the cluster; create the benchmarks' context where none is given."""
    client = target.client()
    with Store(client.target) as store:
        if target.context is None:
            store.create_context(client.context)
        store.open_context()
        yield Bench(target, store, local_nodes(store.status()), runs, say)


def append(bench: Bench, plan: LoadPlan) -> list[MeasuredRun]:
    """Append as planned."""

    def tasks(begin_s: float, seconds: float | None) -> list[Task]:
        tag = new_tag("append")
        return [
            AppendTask(plan.pace(number, begin_s, seconds), plan.events_of(f"{tag}-{number}"), plan.shell)
            for number in range(plan.clients)
        ]

    return _load(bench, plan, tasks)


def mixed(bench: Bench, plan: MixedPlan) -> list[MeasuredRun]:
    """Append and read back as planned."""
    load = plan.load

    def tasks(begin_s: float, seconds: float | None) -> list[Task]:
        tag = new_tag("mixed")
        return [
            MixedTask(
                load.pace(number, begin_s, seconds), load.events_of(f"{tag}-{number}"), plan.reads_percent, number
            )
            for number in range(load.clients)
        ]

    return _load(bench, load, tasks)


def command(bench: Bench, plan: LoadPlan, history: int) -> list[MeasuredRun]:
    """Fill the streams with `history` events each, then run commands on them as planned."""

    def tasks(begin_s: float, seconds: float | None) -> list[Task]:
        return [CommandTask(plan.pace(number, begin_s, seconds)) for number in range(plan.clients)]

    bench.say(f"filling {plan.streams:,} streams")
    fill = [FillTask(plan.events_of(new_tag("command")), history) for _ in range(plan.clients)]
    return _load(bench, plan, tasks, fill)


def _clients(bench: Bench, plan: LoadPlan) -> Fleet:
    client = bench.target.client(paced=plan.rate is not None, connections=plan.process_connections)
    return Fleet(client.line(), plan.clients)


def _load(
    bench: Bench, plan: LoadPlan, tasks: Callable[[float, float | None], list[Task]], fill: Sequence[Task] = ()
) -> list[MeasuredRun]:
    """Start the client processes, give them the `fill` tasks, warm up, and measure the runs.

    `tasks(begin_s, seconds)` returns one task per process. `seconds` is a warm-up's length, or None for a measured run.
    """
    with _clients(bench, plan) as fleet:
        if fill:
            fleet.prepare(fill)
        with live_readers(bench.target.client(), plan.readers) as readers:
            readers.catch_up(_warm_up(bench, fleet, tasks))

            def once() -> MeasuredRun:
                before = usage_of(bench.nodes)
                outcomes = fleet.do(tasks(next_start_s(), None))
                return readers.added_to(MeasuredRun(outcomes, before, usage_of(bench.nodes), plan.event_bytes))

            return bench.measure(once)


def _warm_up(bench: Bench, fleet: Fleet, tasks: Callable[[float, float | None], list[Task]]) -> list[TaskResult]:
    """Open sessions, find leaders and warm up memory before the measurement."""
    if bench.runs.warm_up_s <= 0:
        return []
    bench.say(f"warming up for {bench.runs.warm_up_s:g} s")
    return fleet.do(tasks(next_start_s(), bench.runs.warm_up_s))


def read(bench: Bench, plan: ReadPlan) -> list[MeasuredRun]:
    """Append the events that the context lacks, then read as planned. Each run has processes of its own."""
    _fill(bench, plan)
    if bench.runs.warm_up_s > 0:
        bench.say("warming up with one read")
        _read_once(bench, plan)

    def once() -> MeasuredRun:
        before = usage_of(bench.nodes)
        outcomes = _read_once(bench, plan)
        missing = sum(plan.events - each.events["read"] for each in outcomes)
        return MeasuredRun(
            outcomes, before, usage_of(bench.nodes), notes={"events missing": missing} if missing else {}
        )

    return bench.measure(once)


def _read_once(bench: Bench, plan: ReadPlan) -> list[TaskResult]:
    with Fleet(bench.target.client().line(), plan.clients) as fleet:
        return fleet.do([ReadTask(next_start_s(), plan.events, plan.decode, plan.ordered)] * plan.clients)


def _fill(bench: Bench, plan: ReadPlan) -> None:
    """Append events until the context holds as many as the plan reads."""
    missing = plan.events - count_events(bench.store)
    if missing <= 0:
        return
    bench.say(f"appending {missing:,} events to be read")
    load = LoadPlan(
        clients=1,
        in_flight=plan.fill.in_flight,
        seconds=0.0,
        events=missing,
        rate=None,
        event_bytes=plan.fill.event_bytes,
        events_per_append=plan.fill.events_per_append,
        expected="any",
        streams=plan.fill.streams,
    )
    with Fleet(bench.target.client().line(), 1) as fleet:
        (outcome,) = fleet.do([AppendTask(load.pace(0, next_start_s()), load.events_of(new_tag("read")))])
    if outcome.failures:
        raise BenchError(f"not all events to be read could be appended: {outcome.failures}; see `rewind status`")


def count_events(store: Store) -> int:
    """Return the sum of the newest positions: the number of events, unless deletions or a split have left holes."""
    with store.subscribe(after=NOW) as subscription:
        pairs = subscription.checkpoint.rpartition("/")[2]  # A checkpoint is CLUSTER/CONTEXT/PARTITION:POSITION,…
    return sum(int(pair.partition(":")[2]) for pair in pairs.split(",") if pair)


def subscribe(bench: Bench, plan: SubscribePlan) -> list[MeasuredRun]:
    """Append as planned while another process subscribes, and compare acknowledgement and delivery times."""
    load = plan.load

    def tasks(begin_s: float, seconds: float | None) -> list[Task]:
        tag = new_tag("subscribe")
        return [
            AppendTask(load.pace(number, begin_s, seconds), load.events_of(f"{tag}-{number}"), position_times=True)
            for number in range(load.clients)
        ]

    with (
        _clients(bench, load) as fleet,
        Fleet(bench.target.client().line(), 1) as listeners,
    ):
        (listener,) = listeners.processes
        _warm_up(bench, fleet, tasks)

        def once() -> MeasuredRun:
            listener.give(SubscribeTask(plan.shell, plan.from_leaders, plan.ordered))
            listener.wait_ready()
            before = usage_of(bench.nodes)
            outcomes = fleet.do(tasks(next_start_s(), None))
            run = MeasuredRun(outcomes, before, usage_of(bench.nodes), load.event_bytes)
            return _delivered(run, _stop(listener, outcomes))

        return bench.measure(once)


def _stop(listener: ClientProcess, outcomes: Sequence[TaskResult]) -> TaskResult:
    """Send the listener the highest acknowledged positions, and return its result."""
    heads: dict[str, int] = {}
    for outcome in outcomes:
        for partition, head in outcome.heads.items():
            heads[partition] = max(head, heads.get(partition, 0))
    listener.stop_at(heads)
    return listener.outcome()


def _delivered(run: MeasuredRun, heard: TaskResult) -> MeasuredRun:
    """Return the run with the listener's delivery latencies and resource usage added."""
    acknowledged: dict[tuple[int, int], float] = {}
    for outcome in run.outcomes:
        acknowledged |= decoded(outcome.position_times)
    latencies, early, missing = delays(acknowledged, decoded(heard.position_times))
    # The listener adds only its CPU time and memory. It must not change the run's length or its number of events.
    beside = replace(
        heard, began_s=run.outcomes[0].began_s, ended_s=run.outcomes[0].ended_s, events={}, position_times={}
    )
    return replace(
        run,
        outcomes=[*run.outcomes, beside],
        more={"delivery": latencies.histogram()},
        notes={"delivered before the acknowledgement": early} | ({"never delivered": missing} if missing else {}),
    )
