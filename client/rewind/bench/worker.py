"""`python -m rewind.bench.worker`: one client process of a benchmark.

It receives tasks and reports results line by line: see `rewind.bench.tasks` and `rewind.bench.worker_channel`.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import replace
from functools import partial

from rewind.aio.store import AsyncStore, Connecting
from rewind.bench.appending import append, append_one_by_one, mix
from rewind.bench.command_workload import Commands, RewindStreams
from rewind.bench.driver import RunStats, paced_loop, reduce_gc_frequency
from rewind.bench.machine import anonymous_bytes
from rewind.bench.reading import read
from rewind.bench.subscribing import Heads, Listener, subscribe, subscribe_blocking
from rewind.bench.tasks import (
    AppendTask,
    ClientSpec,
    CommandTask,
    FillTask,
    MixedTask,
    ReadTask,
    SubscribeTask,
    TaskResult,
    parse_task,
)
from rewind.bench.timeline import Recorder
from rewind.bench.worker_channel import Lines, first_line, send_interval, send_outcome, send_ready, serve
from rewind.blocking.store import Store
from rewind.events import AppendResult
from rewind.urls import Target

SELECT_CONNECTIONS_MAX = 8  # `select` takes only descriptors below 1,024, and a connection has several for each node


def main() -> None:
    """Run until standard input ends."""
    client = ClientSpec(**json.loads(first_line()))
    reduce_gc_frequency()
    # A steady rate needs the fine timers of `paced_loop`, which is based on `select`.
    is_paced = client.paced and client.connections <= SELECT_CONNECTIONS_MAX
    with asyncio.Runner(loop_factory=paced_loop if is_paced else asyncio.SelectorEventLoop) as runner:
        runner.run(serve(partial(_work, client)))


async def _work(client: ClientSpec, lines: Lines) -> None:
    """Connect, then run the task of each input line and report its result."""
    target = client.target
    async with AsyncExitStack() as stack:
        stores = [await stack.enter_async_context(Connecting(target)) for _ in range(client.connections)]
        commands = Commands([RewindStreams(store) for store in stores])
        send_ready()
        while True:
            task = parse_task(await lines.get())
            if isinstance(task, FillTask):
                await commands.fill(task)
                send_ready()
            elif isinstance(task, ReadTask):
                send_outcome(read(target, task))
            elif isinstance(task, SubscribeTask):
                send_outcome(await _listen(task, stores[0], target, lines))
            else:
                recorder = Recorder(partial(_partition_of, stores[0])) if client.has_timeline else None
                with recorder.reporting(task.pace.begin_s, send_interval) if recorder else nullcontext():
                    outcome = await _load(task, stores, target, commands, recorder)
                send_outcome(outcome)


def _partition_of(store: AsyncStore, result: AppendResult | str) -> int:
    """Return the partition of an append, or of the stream that a read or a command has returned."""
    return store.partition_of(result) if isinstance(result, str) else result.partition


async def _load(
    task: AppendTask | MixedTask | CommandTask,
    stores: Sequence[AsyncStore],
    target: Target,
    commands: Commands,
    recorder: Recorder | None,
) -> TaskResult:
    cpu_before_s = time.process_time()
    match task:
        case AppendTask():
            if task.shell == "blocking":
                with Store(target) as blocking:
                    blocking.open_context()
                    stats, appends = append_one_by_one(blocking, task, recorder)
                return _outcome(stats, cpu_before_s, appends.heads, {})
            stats, appends, position_times = await append(stores, task, recorder)
            return _outcome(stats, cpu_before_s, appends.heads, position_times.encoded())
        case MixedTask():
            stats, appends = await mix(stores, task, recorder)
            return _outcome(stats, cpu_before_s, appends.heads, {})
        case CommandTask():
            return (await commands.run(task.pace, recorder)).outcome(cpu_before_s)


async def _listen(task: SubscribeTask, store: AsyncStore, target: Target, lines: Lines) -> TaskResult:
    """Subscribe, and record arrivals up to the positions that the parent sends on the next line after the appends."""
    began_s, cpu_before_s = time.monotonic(), time.process_time()

    async def stop_at() -> Heads:
        return {int(partition): head for partition, head in json.loads(await lines.get()).items()}

    if task.shell == "asyncio":
        listener: Listener = await subscribe(store, send_ready, stop_at, task)
    else:
        listener = await subscribe_blocking(target, send_ready, stop_at, task)
    memory_bytes = anonymous_bytes()
    return TaskResult(
        began_s=began_s,
        ended_s=time.monotonic(),
        cpu_s=time.process_time() - cpu_before_s,
        early_bytes=memory_bytes,
        most_bytes=memory_bytes,
        done={},
        events={"delivery": listener.count},
        latencies={},
        position_times=listener.position_times.encoded(),
    )


def _outcome(stats: RunStats, cpu_before_s: float, heads: Heads, position_times: dict[str, list[str]]) -> TaskResult:
    """Return the result of a task that appended. `heads` has the newest position in each partition."""
    by_name = {str(partition): head for partition, head in heads.items()}
    return replace(stats.outcome(cpu_before_s), heads=by_name, position_times=position_times)


if __name__ == "__main__":
    main()
