"""The read load of a client process: it reads a whole context into `Event` objects and samples its own memory."""

import time

from rewind.bench.machine import anonymous_bytes
from rewind.bench.tasks import ReadTask, TaskResult
from rewind.blocking.store import Store
from rewind.events import Event
from rewind.urls import Target

KIND = "read"
SAMPLE_EVERY = 20_000  # events between two memory samples
EARLY_SHARE = 10  # the early sample is taken after a tenth of the events, when buffers have their full size


def touch(event: Event) -> int:
    """Access the fields that need no decoding."""
    return len(event.stream) + event.version + len(event.data)


def decode(event: Event) -> int:
    """Also access the fields that are decoded on first use."""
    return touch(event) + event.id.int + len(event.metadata) + event.time.year


def read(target: Target, task: ReadTask) -> TaskResult:
    """Run a read task through its own blocking store. The store's memory is counted, its connection time is not."""
    use = decode if task.decode else touch
    early = most = count = 0  # The early memory sample and the largest one show whether memory grows during the read.
    with Store(target) as store:
        store.open_context()
        time.sleep(max(0.0, task.begin_s - time.monotonic()))
        began_s, cpu_s = time.monotonic(), time.process_time()
        for event in store.read_all(limit=task.events, ordered=task.ordered):
            use(event)
            count += 1
            if count % SAMPLE_EVERY == 0:
                held = anonymous_bytes()
                if count <= max(SAMPLE_EVERY, task.events // EARLY_SHARE):
                    early = held
                most = max(most, held)
        ended_s, cpu_s = time.monotonic(), time.process_time() - cpu_s
    held = anonymous_bytes()
    return TaskResult(
        began_s=began_s,
        ended_s=ended_s,
        cpu_s=cpu_s,
        early_bytes=early or held,
        most_bytes=max(most, held),
        done={},
        events={KIND: count},
        latencies={},
    )
