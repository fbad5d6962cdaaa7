"""Rewind and PostgreSQL on a store of old streams: in memory, on this machine's disk and on a slow one.

It needs root, because it limits memory with cgroups and mounts disk images.
METHODS.md has the method.
"""

import json
import mmap
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from own_cluster import MEGABYTE, NODES, check_disk_space
from programs import exit_on_error, numbers, say
from stores.cgroups import MemoryLimits
from stores.large.disks import create_image, mounted
from stores.large.events import HISTORY, KINDS, events_file
from stores.large.loads import Figures
from stores.large.results import blocks_of, ratios
from stores.large.subjects import Baseline, Compressed, Limit, Postgresql, Rewind, Running
from stores.postgresql_servers import PostgresqlServers
from tables import OUTPUT, conditions, markdown, publish

from rewind.bench.fleet import BenchError
from rewind.bench.machine import sample_machine_load
from rewind.bench.report import format_figure

SUBJECTS: dict[str, type[Rewind | Postgresql]] = {"rewind": Rewind, "rewind-zstd": Compressed, "postgresql": Postgresql}
IMAGE_SPARE_BYTES = 16 << 30  # for PostgreSQL's WAL and a node's disk reserve; unused space takes no room
MAP_LOCKED = 0x2000  # Linux's flag, which the module lacks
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
@click.option("--in-memory/--no-in-memory", default=True, help="Also measure without a memory limit, with all cached.")
@click.option("--events", "kinds", type=click.Choice(list(KINDS)), multiple=True, default=list(KINDS))
@click.option("--rounds", type=click.IntRange(1), default=1, help="The stores take turns, and medians are reported.")
@click.option(
    "--baseline", type=click.Path(exists=True, dir_okay=False), help="The Python of another Rewind to measure."
)
@click.option("--store", "stores", type=click.Choice(list(SUBJECTS)), multiple=True, default=list(SUBJECTS))
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    help="A directory that keeps the filled stores for later runs.  [default: a temporary one]",
)
@click.option("--copy-once", is_flag=True, help="Save time: the rounds share one copy of each store, which so ages.")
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
    in_memory: bool,
    kinds: tuple[str, ...],
    rounds: int,
    baseline: str | None,
    stores: tuple[str, ...],
    data: Path | None,
    copy_once: bool,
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
        streams = {kind: max(1, round(factor * memory_bytes / KINDS[kind] / HISTORY)) for kind in kinds}
        subjects = [SUBJECTS[name](port_base, memory_bytes) for name in stores]
        subjects += [Baseline(port_base, memory_bytes, baseline)] if baseline else []
        images = {
            (each, kind): _filled_image(each, data, streams[kind], kind, port_base)
            for each, kind in product(subjects, kinds)
        }
        if fill_only:
            return
        load, limit = sample_machine_load([]), partial(limits.limiting, memory_bytes)
        places: dict[str, tuple[int, Limit | None]] = {"in memory": (0, None)} if in_memory else {}
        places |= {f"disk of {each} ms" if each else "this machine's disk": (each, limit) for each in delays_ms}
        for kind in kinds:
            found, of_kind = {}, {each: images[each, kind] for each in subjects}
            for place, (delay_ms, own_limit) in places.items():
                say(f"{kind}, {place}")
                run = partial(_run, delay_ms=delay_ms, limit=own_limit, commands=(seconds, streams[kind], kind))
                found[place] = _take_turns(of_kind, run, rounds, copy_once=copy_once)
            measured = conditions(f"{streams[kind]:,} streams of {kind}, {memory_mb} MB for each server", load=load)
            publish(f"large_store/{kind}", {**blocks_of(found), "conditions": measured}, found, output)
            if baseline:
                click.echo(f"\n{markdown(ratios(found, Baseline.title, format_figure))}")


def _take_turns(
    images: Mapping[Rewind | Postgresql, Path], run: Callable[..., Figures], rounds: int, *, copy_once: bool
) -> dict[str, list[Figures]]:
    """Return each store's figures of all rounds. Every second round has the reverse order."""
    found: dict[str, list[Figures]] = {subject.title: [] for subject in images}
    with ExitStack() as stack:
        if copy_once:
            images = {subject: stack.enter_context(_fresh_copy(image)) for subject, image in images.items()}
        for number in range(rounds):
            for subject in list(images)[:: -1 if number % 2 else 1]:
                say(f"round {number + 1} of {rounds}: {subject.title}")
                with nullcontext(images[subject]) if copy_once else _fresh_copy(images[subject]) as image:
                    found[subject.title].append(run(subject, image))
    return found


def _filled_image(subject: Rewind | Postgresql, data: Path, streams: int, kind: str, port_base: int) -> Path:
    """Return the image of a filled store, which an earlier run may have left. A store remembers its ports."""
    image = data / f"{subject.name}-{streams}-{kind}-port-{port_base}.img"
    if not image.exists():
        say(f"filling {subject.title}")
        data.mkdir(parents=True, exist_ok=True)
        server_bytes = 2 * streams * HISTORY * KINDS[kind]
        check_disk_space(data, server_bytes, "lower --memory-mb or --factor")
        unfinished = image.with_suffix(".unfinished")
        try:
            create_image(unfinished, NODES * server_bytes + IMAGE_SPARE_BYTES)
            with mounted(unfinished) as disk:
                subject.fill(disk, events_file(data, streams, kind))
            unfinished.rename(image)
        finally:
            unfinished.unlink(missing_ok=True)
    return image


@contextmanager
def _fresh_copy(image: Path) -> Iterator[Path]:
    """Yield a copy of an image, so that no run has the events and the elections of earlier ones."""
    check_disk_space(image.parent, image.stat().st_blocks * 512 // NODES, "lower --memory-mb or --factor")
    with TemporaryDirectory(dir=image.parent) as folder:
        copy = Path(folder) / image.name
        subprocess.run(["cp", "--sparse=auto", "--reflink=auto", image, copy], check=True)  # noqa: S607 - root's PATH
        with copy.open("rb") as written:
            os.fdatasync(written)  # Otherwise the run would share the disk with these writes.
        yield copy


def _run(
    subject: Rewind | Postgresql, image: Path, delay_ms: int, limit: Limit | None, commands: tuple[float, int, str]
) -> Figures:
    """Start a store, and run each load beside the other appends. Without a `limit` its files are cached first."""
    seconds, streams, _ = commands
    with mounted(image, delay_ms / 1000) as disk, ExitStack() as stack:
        files = list(disk.glob(subject.data_files))
        found = {"disk space of a server: MB": sum(file.stat().st_size for file in files) / NODES / MEGABYTE}
        for file in () if limit else files:
            _lock_in_memory(file, stack)
        began_s = time.monotonic()
        with subject.running(disk, limit or nullcontext) as running:
            found["start: seconds"] = time.monotonic() - began_s
            found |= _measure(subject, running, "idle", seconds / 4)
            found |= _measure(subject, running, "commands", *commands)
            return found | _measure(subject, running, "replay", streams * HISTORY // (REPLAYED_SHARE if limit else 1))


def _lock_in_memory(file: Path, stack: ExitStack) -> None:
    """Cache a large file until the stack closes. Some virtual machines evict idle pages even if memory is free."""
    if file.stat().st_size >= MEGABYTE:
        with file.open("rb") as opened:
            stack.enter_context(mmap.mmap(opened.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ))


def _measure(subject: Rewind | Postgresql, running: Running, load: str, *arguments: object) -> Figures:
    """Run a function of `stores.large.loads` beside the other appends, each in a process of its own."""

    def start(name: str, *arguments: object) -> subprocess.Popen[bytes]:
        call = json.dumps([name, subject.client, running.address, *arguments])
        command = subject.python, "-m", "stores.large.loads", call
        return subprocess.Popen(command, cwd=Path(__file__).parent, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def finish(process: subprocess.Popen[bytes]) -> Figures:
        printed, _ = process.communicate()
        if process.returncode:
            raise BenchError(f"a client of {subject.title} has failed; see its error above")
        return dict(json.loads(printed))

    with start("other_appends") as appends:
        assert appends.stdout is not None
        appends.stdout.readline()
        elections = running.elections() if running.elections else 0
        with start(load, *arguments) as measured:
            figures = finish(measured) | finish(appends)
    if running.elections:
        figures["elections"] = running.elections() - elections
    return {f"{load}: {name}": value for name, value in figures.items()}


if __name__ == "__main__":
    main()
