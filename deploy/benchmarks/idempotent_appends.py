"""Measures what `append(..., idempotent=True)` costs on long and on contended streams.

    python deploy/benchmarks/idempotent_appends.py [--seconds 3]

Three nodes are started in a temporary directory (`TMPDIR`). Events have 256 bytes. A long stream is written in batches
of 100. On a contended stream each writer has a store and a thread of its own, and appends one event at a time.
"""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import click
from own_cluster import running
from programs import exit_on_error

import rewind
from rewind import NewEvent, Store

DATA = bytes(256)
BATCH = [NewEvent("Measured", DATA)] * 100
LENGTHS = (0, 1_000, 100_000)
WRITERS = ((1, 0), (4, 0), (16, 0), (1, 1), (1, 4))  # idempotent ones, and plain ones beside them
SAMPLES = 100


def append_ms(store: Store, stream: str, *, idempotent: bool) -> float:
    """Append a new event, and return how long that took."""
    began_s = time.perf_counter()
    store.append(stream, NewEvent("Measured", DATA, uuid4()), idempotent=idempotent)
    return (time.perf_counter() - began_s) * 1000


def long_stream(servers: str, length: int) -> str:
    """Return the line of figures for a stream of so many events."""
    stream = f"long-{length}"
    with rewind.connect(servers, timeout=60) as store:
        append_ms(store, f"{{{stream}}}warm-up", idempotent=False)
        for future in [store.submit(stream, BATCH) for _ in range(length // len(BATCH))]:
            future.result()
        first = append_ms(store, stream, idempotent=True)
        later, plain = (
            statistics.median(append_ms(store, stream, idempotent=each) for _ in range(SAMPLES))
            for each in (True, False)
        )
    return f"{length:7} events: first {first:.1f} ms, later {later:.1f} ms, plain {plain:.1f} ms"


def write(servers: str, stream: str, seconds: int, idempotent: bool) -> list[float | None]:
    """Append for a while, and return each append's milliseconds, None where it timed out."""
    took: list[float | None] = []
    with rewind.connect(servers, timeout=seconds) as store:
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            try:
                took.append(append_ms(store, stream, idempotent=idempotent))
            except (rewind.Unavailable, rewind.OutcomeUnknown):
                took.append(None)
    return took


def contended_stream(servers: str, idempotent: int, plain: int, seconds: int) -> str:
    """Return the line of figures for the idempotent writers of one stream."""
    with ThreadPoolExecutor(idempotent + plain) as pool:
        kinds = [True] * idempotent + [False] * plain
        writers = list(pool.map(partial(write, servers, f"contended-{idempotent}-{plain}", seconds), kinds))
    all_ms = [each for writer in writers[:idempotent] for each in writer]
    done_ms = [each for each in all_ms if each is not None]
    return (
        f"{idempotent:2} idempotent and {plain} plain writers: {len(done_ms) / seconds:.0f} idempotent appends a "
        f"second, the slowest {max(done_ms, default=0):.0f} ms, {len(all_ms) - len(done_ms)} timed out"
    )


@click.command()
@click.option("--seconds", default=3, type=click.IntRange(1), show_default=True, help="For each contended stream.")
def main(seconds: int) -> None:
    """Measure what idempotent appends cost."""
    with exit_on_error("idempotent_appends"), running("idempotent_appends", 4) as cluster:
        for length in LENGTHS:
            click.echo(long_stream(cluster.servers, length))
        for idempotent, plain in WRITERS:
            click.echo(contended_stream(cluster.servers, idempotent, plain, seconds))


if __name__ == "__main__":
    main()
