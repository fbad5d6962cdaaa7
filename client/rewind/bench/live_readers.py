"""Live readers beside a load: subscriptions and consumer groups that follow the log, each in a process of its own.

`live_readers` is the parent's side, and `main` is a reader's. After each run the parent sends the number of events that
were acknowledged, and a reader answers once it has them all. So a reader cannot make a run look fast by missing events.
"""

import asyncio
import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from rewind.bench.figures import MeasuredRun
from rewind.bench.fleet import EXIT_TIMEOUT_S, BenchError, Fleet
from rewind.bench.latencies import Latencies
from rewind.bench.machine import anonymous_bytes
from rewind.bench.plan import Readers, new_prefix
from rewind.bench.subscribing import DELIVERY_TIMEOUT_S, KIND, POLL_S
from rewind.bench.tasks import ClientSpec, TaskResult
from rewind.bench.worker_channel import Lines, first_line, send_outcome, send_ready, serve
from rewind.blocking.store import Store
from rewind.core.feed import NOW
from rewind.events import Event

MODULE = "rewind.bench.live_readers"
PROGRAM = (sys.executable, "-P", "-m", MODULE)


class LiveReaders:
    """The processes of the readers, which may be none."""

    def __init__(self, fleet: Fleet) -> None:
        self._processes = fleet.processes

    def catch_up(self, outcomes: Sequence[TaskResult]) -> list[TaskResult]:
        """Wait until each reader has the events of a load, and return the readers' results since the last call."""
        for process in self._processes:
            process.send(str(sum(sum(each.events.values()) for each in outcomes)))
        return [process.outcome() for process in self._processes]

    def added_to(self, run: MeasuredRun) -> MeasuredRun:
        """Return a run with the readers' latencies, CPU time and memory. Its length stays that of the load."""
        load = run.outcomes[0]
        readers = [replace(each, began_s=load.began_s, ended_s=load.ended_s) for each in self.catch_up(run.outcomes)]
        return replace(run, outcomes=[*run.outcomes, *readers])


@contextmanager
def live_readers(client: ClientSpec, readers: Readers, program: Sequence[str] = PROGRAM) -> Iterator[LiveReaders]:
    """Start readers at the end of the log, and stop them afterwards."""
    group_names = [""] * readers.subscriptions + [new_prefix("bench") for _ in range(readers.groups)]
    with Fleet(client.line(), len(group_names), program) as fleet:
        for process, name in zip(fleet.processes, group_names, strict=True):
            process.send(name)
        for process in fleet.processes:
            process.wait_ready()
        try:
            yield LiveReaders(fleet)
        finally:
            fleet.end(EXIT_TIMEOUT_S)  # They delete their groups, also after Ctrl-C.


@contextmanager
def _followed(store: Store, group_name: str) -> Iterator[Iterator[Event]]:
    """Return the live events of a new consumer group, or without a name those of a subscription."""
    store.open_context()
    if not group_name:
        with store.subscribe(after=NOW) as subscription:
            yield iter(subscription)
        return

    def acknowledged() -> Iterator[Event]:
        for delivery in group:
            yield delivery.event
            delivery.ack()

    try:
        with store.group(group_name, after=NOW) as group:
            yield acknowledged()
    finally:
        store.delete_group(group_name)


class _Counter:
    """The number of events that a reader has received, and how long after their timestamps."""

    def __init__(self) -> None:
        self.count = 0
        self.latencies = Latencies()

    def consume(self, events: Iterator[Event]) -> None:
        """Count events until the reader is closed."""
        for event in events:
            self.latencies.add(max(0.0, time.time() - event.time.timestamp()))
            self.count += 1

    async def until(self, count: int) -> None:
        """Wait until so many events have arrived, or raise `BenchError`."""
        give_up_s = time.monotonic() + DELIVERY_TIMEOUT_S
        while self.count < count:
            if time.monotonic() > give_up_s:
                raise BenchError(f"a live reader has received only {self.count:,} of {count:,} events; lower the load")
            await asyncio.sleep(POLL_S)


async def _work(client: ClientSpec, lines: Lines) -> None:
    send_ready()
    counter, expected = _Counter(), 0
    with Store(client.target) as store, _followed(store, (await lines.get()).strip()) as events:
        threading.Thread(target=counter.consume, args=(events,), name="reader", daemon=True).start()
        send_ready()
        while True:
            began_s, cpu_s = time.monotonic(), time.process_time()
            expected += int(await lines.get())
            await counter.until(expected)
            latencies, counter.latencies = counter.latencies, Latencies()
            memory_bytes = anonymous_bytes()
            result = TaskResult(
                began_s=began_s,
                ended_s=time.monotonic(),
                cpu_s=time.process_time() - cpu_s,
                early_bytes=memory_bytes,
                most_bytes=memory_bytes,
                done={},
                events={},
                latencies={KIND: latencies.histogram().encoded()},
            )
            send_outcome(result)


def main() -> None:
    """Follow the log until standard input ends."""
    asyncio.run(serve(partial(_work, ClientSpec(**json.loads(first_line())))))


if __name__ == "__main__":
    main()
