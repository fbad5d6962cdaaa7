"""Measures backup, verification, restore, recovery, a switch to standbys, and what a full backup costs the appends.

    python tests/benchmarks/backup.py [--megabytes 1000] [--split 4] [--json]

Three nodes are started in a temporary directory (`TMPDIR`), and filled with events of 256 bytes in batches of 100.
Their data compresses to about half. The backup is encrypted and goes to the same disk. Each command runs as a process
of its own, and its time includes its start. The switch is measured on a second, new cluster, whose standbys
split each of its four partitions.
"""

import asyncio
import json
import logging
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import click
import psutil
from own_cluster import MEGABYTE, NODES, check_disk_space, running
from programs import exit_on_error, say
from stores.rewind_servers import PARTITIONS
from tables import conditions

import rewind
from rewind import NewEvent
from rewind.bench.fleet import BenchError
from rewind.bench.machine import anonymous_bytes, cpu_seconds, sample_machine_load
from rewind_node.keys import key_file
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM as NODE
from rewind_node.tools.local.local_cluster import LocalCluster
from rewind_node.tools.local.parent_death import dying_with_this_process

CLIENT = (sys.executable, "-P", "-m", "rewind")
SWITCH_PARTITIONS = 4
EVENT_BYTES = 256
BATCH = 100
BATCHES_IN_FLIGHT = 64
WRITERS = 32
DISK_FACTOR = 2.0  # Each node's third of the disk also holds its indexes, and a third of two backups and one restore.
TIMEOUT_S = 600
SAMPLE_INTERVAL_S = 0.02

Figures = dict[str, float]


@dataclass(frozen=True)
class Finished:
    """A command's JSON output, duration, CPU time, and peak memory without mapped files."""

    output: dict[str, Any]
    seconds: float
    cpu_s: float
    memory_bytes: int

    def figures(self, entry_bytes: int) -> Figures:
        """Return its figures, with its speed over so many bytes of log entries."""
        return {
            "seconds": self.seconds,
            "MB/s": entry_bytes / MEGABYTE / self.seconds,
            "CPU seconds": self.cpu_s,
            "memory, MB": self.memory_bytes / MEGABYTE,
        }


def run_command(*words: object) -> Finished:
    """Run a command that must succeed and print JSON, and sample its use of CPU and memory."""
    began_s, cpu_s, memory_bytes = time.monotonic(), 0.0, 0
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as log:
        command = dying_with_this_process([str(word) for word in words])
        with subprocess.Popen(command, stdout=output, stderr=log) as process:
            while process.poll() is None:
                with suppress(psutil.Error):
                    cpu_s = max(cpu_s, cpu_seconds([psutil.Process(process.pid)]))
                    memory_bytes = max(memory_bytes, anonymous_bytes(process.pid))
                time.sleep(SAMPLE_INTERVAL_S)
        seconds = time.monotonic() - began_s
        output.seek(0)
        log.seek(0)
        if process.returncode:
            raise BenchError(log.read().strip().rpartition("\n")[2] or f"a command exited with {process.returncode}")
        return Finished(json.loads(output.readline()), seconds, cpu_s, memory_bytes)


def fill(servers: str, data_bytes: int) -> None:
    """Append so many bytes of event data."""
    source = random.Random(1)
    pending = deque[Any]()
    with rewind.connect(servers, timeout=TIMEOUT_S) as store:
        for number in range(-(-data_bytes // (BATCH * EVENT_BYTES))):
            events = [NewEvent("Measured", source.randbytes(EVENT_BYTES // 2).hex().encode()) for _ in range(BATCH)]
            pending.append(store.submit(f"stream-{number}", events))
            if len(pending) > BATCHES_IN_FLIGHT:
                pending.popleft().result()
        for future in pending:
            future.result()


async def appends_during(servers: str, name: str, meanwhile: Callable[[], Awaitable[object]]) -> Figures:
    """Return the rate and latency of writers that each append one event at a time, until `meanwhile` ends."""
    latencies_s: list[float] = []
    numbers = count()

    async def write(store: rewind.AsyncStore, other: asyncio.Future[object]) -> None:
        while not other.done():
            began_s = time.monotonic()
            await store.append(f"{name}-{next(numbers)}", NewEvent("Measured", bytes(EVENT_BYTES)))
            latencies_s.append(time.monotonic() - began_s)

    async with rewind.connect_async(servers, timeout=TIMEOUT_S) as store:
        began_s, other = time.monotonic(), asyncio.ensure_future(meanwhile())
        await asyncio.gather(other, *(write(store, other) for _ in range(WRITERS)))
        rate = len(latencies_s) / (time.monotonic() - began_s)
    latencies_s.sort()
    return {"appends a second": rate, "p99, ms": 1000 * latencies_s[len(latencies_s) * 99 // 100]}


def append_to_each_partition(servers: str) -> None:
    """Wait until a cluster that is starting has accepted an append in every partition."""
    logging.getLogger("rewind").setLevel(logging.ERROR)  # The client would warn that the nodes are not ready yet.
    with rewind.connect(servers, timeout=TIMEOUT_S) as store:
        streams = {store.partition_of(f"first-{number}"): f"first-{number}" for number in range(1000)}
        for future in [store.submit(stream, NewEvent("Measured", b"")) for stream in streams.values()]:
            future.result()


def switch(old: LocalCluster, seconds: float, split: int) -> Figures:
    """Keep three standbys up to date under load, and return the time from the last old append to the first new ones."""
    home = old.nodes[0].directory.parent
    (repository := home / "repository").mkdir()
    backup = (*CLIENT, "--servers", old.servers, "--credentials", "", "--json", "backup", "run", repository)
    run_command(*backup)
    with LocalCluster(home / "new", port_base=free_port_base(NODES)) as new, ThreadPoolExecutor(NODES) as pool:
        restoring = (*NODE, "restore", repository, "--split", split, "--json")
        restores = [(*restoring, "--data-dir", node.directory) for node in new.nodes]
        with ExitStack() as stack:
            processes = []
            for words in ((*backup, "--every", "1s"), *((*restore, "--follow") for restore in restores)):
                command = dying_with_this_process([str(word) for word in words])
                process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
                stack.callback(stack.enter_context(process).terminate)
                processes.append(process)
            asyncio.run(appends_during(old.servers, "old", partial(asyncio.sleep, seconds)))
            began_s = time.monotonic()
            # The repeated backup ends first, or the standbys could pass the last recovery point.
            processes[0].terminate()
            processes[0].wait()
            point = run_command(*backup).output
            old.stop()
        chosen = ("--cluster", point["cluster_id"], "--until", point["until"])
        list(pool.map(lambda restore: run_command(*restore, *chosen), restores))
        new.start()
        append_to_each_partition(new.servers)
        return {"seconds": time.monotonic() - began_s, "partitions afterwards": SWITCH_PARTITIONS * split}


def recover(cluster: LocalCluster, cluster_id: str) -> Figures:
    """Kill all nodes, lose two disks, and return how long it takes until every partition accepts an append."""
    for node in cluster.nodes:
        cluster.kill(node)
    for node in cluster.nodes[1:]:
        shutil.rmtree(node.directory)
    began_s = time.monotonic()
    lost = ",".join(node.name for node in cluster.nodes[1:])
    for node in cluster.nodes:
        run_command(*NODE, "recover", "--json", "--data-dir", node.directory, "--cluster", cluster_id, "--lost", lost)
    prepared_s = time.monotonic()
    for node in cluster.nodes:
        cluster.start_node(node)
    append_to_each_partition(cluster.servers)
    return {"seconds for three commands": prepared_s - began_s, "seconds to serve": time.monotonic() - prepared_s}


def measure(cluster: LocalCluster, data_bytes: int, seconds: float, report: Callable[[str, Figures], None]) -> None:
    """Take all measurements on an empty cluster."""
    home = cluster.nodes[0].directory.parent
    repository, key = home / "repository", home / "backup.key"
    repository.mkdir()
    key_file.make(key)
    backup = (*CLIENT, "--servers", cluster.servers, "--credentials", "", "--timeout", TIMEOUT_S, "--json", "backup")
    run_backup = partial(run_command, *backup, "run", repository, "--backup-key", key)
    say(f"appending {data_bytes / MEGABYTE:,.0f} MB")
    fill(cluster.servers, data_bytes)

    full = run_backup()
    entry_bytes = full.output["bytes"]
    report("size", {"log entries, MB": entry_bytes / MEGABYTE, "stored, MB": full.output["stored_bytes"] / MEGABYTE})
    report("full backup", full.figures(entry_bytes))
    empty = run_backup()
    report("empty increment", {"seconds": empty.seconds, "seconds without its start": empty.output["seconds"]})
    report("verify", run_command(*backup, "verify", repository, "--backup-key", key).figures(entry_bytes))
    restore = run_command(*NODE, "restore", repository, "--json", "--backup-key", key, "--data-dir", home / "restored")
    report("restore", restore.figures(restore.output["bytes"]))
    shutil.rmtree(home / "restored")

    alone = asyncio.run(appends_during(cluster.servers, "alone", partial(asyncio.sleep, seconds)))
    beside = asyncio.run(appends_during(cluster.servers, "beside", partial(asyncio.to_thread, run_backup, "--full")))
    report("appends alone", alone)
    report("appends during a full backup", beside | {f"{name}, ratio": beside[name] / alone[name] for name in alone})
    report("recovery from one of three disks", recover(cluster, full.output["cluster_id"]))


@click.command()
@click.option("--megabytes", default=1000, type=click.IntRange(1), show_default=True, help="Of event data.")
@click.option("--seconds", default=10.0, type=click.FloatRange(0.1), show_default=True, help="Of each steady load.")
@click.option("--split", default=4, type=click.IntRange(1, 16), show_default=True, help="Of the standbys' partitions.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object at the end.")
def main(megabytes: int, seconds: float, split: int, as_json: bool) -> None:
    """Measure backup, verification, restore and recovery."""
    results: dict[str, Figures] = {}

    def report(name: str, figures: Figures) -> None:
        results[name] = {label: round(value, 2) for label, value in figures.items()}
        line = f"{name}: {'; '.join(f'{label} {value:,}' for label, value in results[name].items())}"
        click.echo(line, err=as_json)

    with exit_on_error("backup"):
        check_disk_space(Path(tempfile.gettempdir()), DISK_FACTOR * megabytes * MEGABYTE, "lower --megabytes")
        say(str(sample_machine_load(())))
        with running("backup", PARTITIONS) as cluster:
            measure(cluster, megabytes * MEGABYTE, seconds, report)
        with running("backup", SWITCH_PARTITIONS) as cluster:
            report("switch to standbys", switch(cluster, seconds, split))
    if as_json:
        click.echo(json.dumps(results))
    click.echo(conditions(), err=as_json)


if __name__ == "__main__":
    main()
