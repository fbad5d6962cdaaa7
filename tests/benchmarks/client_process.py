"""One client process of the comparison: a store's client, driven just as `rewind bench` drives its own."""

import asyncio
import json
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from itertools import cycle, islice
from typing import Any

from stores.system import Client

from rewind.bench.command_workload import Commands
from rewind.bench.driver import ConnectionPool, Driver, Operation, RunStats, paced_loop, reduce_gc_frequency
from rewind.bench.fleet import BenchError
from rewind.bench.machine import anonymous_bytes
from rewind.bench.tasks import AppendTask, CommandTask, FillTask, ReadTask, TaskResult, parse_task
from rewind.bench.worker_channel import Lines, first_line, send_outcome, send_ready, serve

LOAD_MAX_S = 3600.0  # This limits loads without a duration, so that a stuck store does not hold up the others.
ANSWER_TIMEOUT_S = 60.0  # The last answers may take this long.


def main() -> None:
    """Run until standard input ends."""
    greeting = json.loads(first_line())
    reduce_gc_frequency()
    with asyncio.Runner(loop_factory=paced_loop if greeting["paced"] else None) as runner:
        runner.run(serve(partial(_work, greeting)))


async def _work(greeting: dict[str, Any], lines: Lines) -> None:
    name = greeting["store"]
    made: type[Client] = getattr(import_module(f"stores.{name}_client"), f"{name.capitalize()}Client")
    try:
        async with AsyncExitStack() as stack:
            clients = []
            addresses = greeting["address"] if isinstance(greeting["address"], list) else [greeting["address"]]
            for address in islice(cycle(addresses), greeting["connections"]):
                clients.append(await made.connect(address, greeting["in_flight"]))
                stack.push_async_callback(clients[-1].close)
            if greeting["through_app"]:
                commands = clients[0].through_app()
            elif greeting["at_leader"]:
                commands = Commands([each.at_leader() for each in clients])
            else:
                commands = Commands([await each.by_tags() for each in clients] if greeting["by_tags"] else clients)
            await _serve_tasks(clients, commands, lines)
    except TimeoutError as error:
        raise BenchError("the store did not answer in time") from error
    except Exception as error:  # whatever a library raises is reported in one line and ends this store's part
        raise BenchError(f"{type(error).__name__}: {error}") from error


async def _serve_tasks(clients: Sequence[Client], commands: Commands, lines: Lines) -> None:
    send_ready()
    while True:
        task = parse_task(await lines.get())
        if isinstance(task, FillTask):
            await asyncio.wait_for(commands.fill(task), LOAD_MAX_S)
            send_ready()
        elif isinstance(task, ReadTask):
            send_outcome(await _read(clients[0], task))
        elif isinstance(task, AppendTask | CommandTask):
            cpu_s = time.process_time()
            async with asyncio.timeout(min(task.pace.seconds, LOAD_MAX_S) + ANSWER_TIMEOUT_S):
                stats = await (_append(clients, task) if isinstance(task, AppendTask) else commands.run(task.pace))
            send_outcome(stats.outcome(cpu_s))


async def _append(clients: Sequence[Client], task: AppendTask) -> RunStats:
    events = [os.urandom(task.events.event_bytes) for _ in range(task.events.events_per_append)]
    pool = ConnectionPool(clients, task.pace.in_flight)

    def direct(number: int) -> Operation:
        return "append", len(events), clients[0].append(f"{task.events.prefix}-{number}", events)

    def pooled(number: int) -> Operation:
        return "append", len(events), pool.start(lambda client: client.append(f"{task.events.prefix}-{number}", events))

    return await Driver(task.pace).run(direct if len(clients) == 1 else pooled)


async def _read(client: Client, task: ReadTask) -> TaskResult:
    began_s, cpu_s = time.monotonic(), time.process_time()
    async with asyncio.timeout(LOAD_MAX_S):
        count = await client.read(task.events)
    return TaskResult(
        began_s=began_s,
        ended_s=time.monotonic(),
        cpu_s=time.process_time() - cpu_s,
        early_bytes=0,
        most_bytes=anonymous_bytes(),
        done={},
        events={"read": count},
        latencies={},
    )


if __name__ == "__main__":
    main()
