"""Rewind and PostgreSQL on a store of ten times a server's memory, on this machine's disk and on a slow one.

It needs root, because it limits memory with cgroups and mounts disk images.
docs/performance/large-store.md has the method.
"""

import os
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
from own_cluster import MEGABYTE, NODES, check_disk_space
from programs import exit_on_error, numbers, say
from stores.cgroups import MemoryLimits
from stores.large import loads
from stores.large.disks import create_image, mounted
from stores.large.subjects import HISTORY, Postgresql, Rewind, Running
from stores.postgresql_servers import PostgresqlServers
from tables import OUTPUT, conditions, publish

from rewind.bench.fleet import BenchError
from rewind.bench.machine import sample_machine_load
from rewind.bench.report import format_figure

SUBJECTS: dict[str, type[Rewind | Postgresql]] = {"rewind": Rewind, "postgresql": Postgresql}
STORED_EVENT_BYTES = 1170  # An event takes at least this much in either store.
IMAGE_SPARE_BYTES = 16 << 30  # for PostgreSQL's WAL and a node's disk reserve; unused space takes no room
REPLAYED_SHARE = 8  # A replay reads an eighth of the store, which is more than fits into memory.


@click.command(context_settings={"show_default": True})
@click.option("--memory-mb", type=click.IntRange(150), default=200, help="The memory of each server.")
@click.option("--factor", type=click.FloatRange(0.001), default=10.0, help="The store is so many times that memory.")
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=20.0, help="How long the commands run.")
@click.option(
    "--delays-ms",
    callback=partial(numbers, 0, 1000),
    default="0,10",
    metavar="N,…",
    help="The time that each disk adds to a read. 0 is this machine's disk as it is.",
)
@click.option("--store", "stores", type=click.Choice(list(SUBJECTS)), multiple=True, default=list(SUBJECTS))
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    help="A directory that keeps the filled stores for later runs.  [default: a temporary one]",
)
@click.option("--fill-only", is_flag=True, help="Fill the stores in --data, and measure nothing.")
@click.option("--port-base", type=click.IntRange(1024, 65000), default=18700, help="The first of 203 ports.")
@click.option(
    "--cgroup",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The cgroup below which to create others.  [default: this program's]",
)
@OUTPUT
def main(
    memory_mb: int,
    factor: float,
    seconds: float,
    delays_ms: list[int],
    stores: tuple[str, ...],
    data: Path | None,
    fill_only: bool,
    port_base: int,
    cgroup: Path | None,
    output: Path | None,
) -> None:
    """Measure commands, a replay, and other appends meanwhile, on a store that is larger than memory."""
    with exit_on_error("large_store"), ExitStack() as stack:
        if os.geteuid():
            raise BenchError("this benchmark mounts disks and limits memory: run it as root")
        if "postgresql" in stores and (missing := PostgresqlServers.missing()):
            raise BenchError(f"PostgreSQL is missing: {missing}, or pass --store rewind")
        limits = stack.enter_context(MemoryLimits(cgroup or MemoryLimits.default_parent()))
        data = data or Path(stack.enter_context(TemporaryDirectory(prefix="rewind-large-")))
        memory_bytes = memory_mb * MEGABYTE
        streams = max(1, round(factor * memory_bytes / STORED_EVENT_BYTES / HISTORY))
        subjects = [SUBJECTS[name](port_base, memory_bytes) for name in stores]
        images = [_filled_image(subject, data, streams, port_base) for subject in subjects]
        if fill_only:
            return
        load = sample_machine_load([])
        found: dict[str, dict[str, float]] = {}
        for delay_ms in delays_ms:
            for subject, image in zip(subjects, images, strict=True):
                column = f"{subject.title}, " + (f"disk of {delay_ms} ms" if delay_ms else "this machine's disk")
                say(column)
                began_s = time.monotonic()
                with (
                    mounted(image, delay_ms / 1000) as disk,
                    subject.running(disk, partial(limits.limiting, memory_bytes)) as running,
                ):
                    found[column] = {"start: seconds": time.monotonic() - began_s}
                    found[column] |= _measure(subject.name, running, streams, seconds)
        size = f"{streams * HISTORY:,} events in {streams:,} streams, {memory_mb} MB of memory for each server"
        measured = conditions(size, f"Before the run: {load.summary}")
        publish("large_store", {"conditions": measured, "figures": _table(found)}, found, output)


def _filled_image(subject: Rewind | Postgresql, data: Path, streams: int, port_base: int) -> Path:
    """Return the image of a filled store, which an earlier run may have left. A store remembers its ports."""
    image = data / f"{subject.name}-{streams}-streams-port-{port_base}.img"
    if not image.exists():
        say(f"filling {subject.title}")
        data.mkdir(parents=True, exist_ok=True)
        server_bytes = 2 * streams * HISTORY * STORED_EVENT_BYTES
        check_disk_space(data, server_bytes, "lower --memory-mb or --factor")
        unfinished = image.with_suffix(".unfinished")
        try:
            create_image(unfinished, NODES * server_bytes + IMAGE_SPARE_BYTES)
            with mounted(unfinished) as disk:
                subject.fill(disk, streams)
            unfinished.rename(image)
        finally:
            unfinished.unlink(missing_ok=True)
    return image


def _measure(store: str, running: Running, streams: int, seconds: float) -> Iterator[tuple[str, float]]:
    """Run each load beside the other appends, and yield the figures by name."""
    measured: list[tuple[Callable[..., Awaitable[loads.Figures]], tuple[Any, ...]]] = [
        (loads.idle, (seconds / 4,)),
        (loads.commands, (seconds, streams)),
        (loads.replay, (streams * HISTORY // REPLAYED_SHARE,)),
    ]
    context = get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(2, context) as pool:
        for load, arguments in measured:
            begun, ended = manager.Event(), manager.Event()
            appends = pool.submit(loads.run, loads.other_appends, store, running.address, begun, ended)
            try:
                while not begun.wait(0.1) and not appends.done():
                    continue
                elections = running.elections() if running.elections else 0
                figures = pool.submit(loads.run, load, store, running.address, *arguments).result()
            finally:
                ended.set()
            figures |= appends.result()
            if running.elections:
                figures["elections"] = running.elections() - elections
            yield from ((f"{load.__name__}: {name}", value) for name, value in figures.items())


def _table(found: dict[str, dict[str, float]]) -> list[list[str]]:
    rows: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for column, figures in found.items():
        for name, value in figures.items():
            rows[name][column] = str(value) if isinstance(value, int) else format_figure(value)
    return [["", *found], *([name, *(cells.get(column, "-") for column in found)] for name, cells in rows.items())]


if __name__ == "__main__":
    main()
