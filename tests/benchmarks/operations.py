"""What operators do to a large store: merges, erasures, backups, repairs and new nodes, beside a steady writer.

It fails if an append fails, if an event is missing afterwards, or if an erased value is still in a file.
docs/performance/operations.md has the method.
"""

import mmap
import shutil
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

import click
from own_cluster import MEGABYTE, check_disk_space
from programs import exit_on_error, say
from stores.large import many_streams
from stores.large.many_streams import COHORT, DAMAGED, ERASED, FORGOTTEN, MARKED, Filled, address
from stores.large.operated_cluster import STEADY_STREAM, Cost, OperatedCluster, SteadyWriter
from stores.large.probed_node import INTERVAL_S
from tables import OUTPUT, Table, conditions, publish, rounded

import rewind
from rewind.app import Codec, Commands
from rewind.bench.fleet import BenchError
from rewind_node.tools.local.demo import free_port_base

EVENT_BYTES = {COHORT: 150, 1: 350}  # on the disk, by the number of events in an entry
COPIES = 7  # Three nodes defragment at once, and each needs a tenth more.
QUIET_PAUSE_S = 0.5
QUIET_APPENDS = 40
CHECKED_STREAMS = 1000


@dataclass
class Placed:
    """The first event of a stream."""

    amount: int
    customer: int | None = None
    email: str | None = None


@dataclass
class Changed:
    """A later event."""

    amount: int
    email: str | None = None


class Operations:
    """The operations on one cluster. `notes` has the results that fit no column."""

    def __init__(self, cluster: OperatedCluster, store: rewind.Store, filled: Filled) -> None:
        self.notes: list[str] = []
        self._cluster = cluster
        self._store = store
        self._filled = filled

    def merge(self) -> None:
        """Let the largest merge end, beside two appends a second and with the default `copy-share`."""
        cluster, writer = self._cluster, self._cluster.writer
        pause_s, writer.pause_s = writer.pause_s, QUIET_PAUSE_S
        rows = max(
            next((each.merging_rows for each in cluster.samples(node) if each.merging_rows), 0)
            for node in cluster.nodes
        )
        with cluster.measuring("the largest merge"):
            cluster.wait_until(lambda: all(cluster.latest(node).merging_rows <= rows // 2 for node in cluster.nodes))
            during_s = writer.latencies_s[:]
            cluster.wait_until(lambda: not any(cluster.latest(node).has_index_work for node in cluster.nodes))
        times_s = [
            [each.time_s for each in cluster.samples(node) if each.merging_rows >= rows] for node in cluster.nodes
        ]
        rate = rows / max(INTERVAL_S + each[-1] - each[0] for each in times_s if each)
        first = len(writer.latencies_s)
        cluster.wait_until(lambda: len(writer.latencies_s) >= first + QUIET_APPENDS)
        writer.pause_s = pause_s
        self.notes.append(
            f"Beside two appends a second, each node merged {rounded(rows)} rows at {rounded(rate)} a second. The "
            f"appends' median latency was {rounded(1000 * median(during_s or [0]))} ms meanwhile, and "
            f"{rounded(1000 * median(writer.latencies_s[first:]))} ms afterwards."
        )

    def erase(self) -> None:
        """Erase one event, forget a person, and remove both from the files."""
        cluster = self._cluster
        with cluster.measuring("the first erasure, until the logs are compacted"):
            self._compact(lambda: self._store.erase(ERASED, [1]))
        personal = {Placed: {"email": "customer"}, Changed: {"email": "customer"}}
        codec = Codec(Placed | Changed, tags={"customer": "customer"}, personal=personal)
        commands = Commands(self._store, codec, int, lambda state, _: state)
        with cluster.measuring("`forget`"):
            self._compact(lambda: commands.forget(many_streams.FORGOTTEN_CUSTOMER))
        with cluster.measuring("a defragmentation"):
            cluster.run("rewind", "settings", "defrag-every", "1s")
            cluster.run("rewind", "deletions", "--wait")
        cluster.run("rewind", "settings", "defrag-every", "never")
        for node in cluster.nodes:
            with (node.directory / "shard-0/data.mdb").open("rb") as file:
                _check_erased(node.name, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))

    def _compact(self, delete: Callable[[], object]) -> None:
        cluster = self._cluster
        before = max(cluster.latest(node).compacted for node in cluster.nodes)
        delete()
        cluster.wait_until(lambda: all(cluster.latest(node).compacted > before for node in cluster.nodes))

    def back_up(self) -> None:
        """Take a full backup, verify it and restore it."""
        cluster, repository, restored = self._cluster, self._cluster.directory / "backup", self._cluster.directory / "r"
        repository.mkdir()
        with cluster.measuring("a full backup"):
            cluster.run("rewind", "backup", "run", repository)
        with cluster.measuring("`backup verify`"):
            cluster.run("rewind", "backup", "verify", repository)
        with cluster.measuring("a restore"):
            cluster.run("rewind_node", "restore", repository, "--data-dir", restored)
        shutil.rmtree(repository)
        shutil.rmtree(restored)

    def scrub(self) -> None:
        """Let one node verify its logs without the scrub's pauses."""
        cluster, node = self._cluster, self._cluster.followers[0]
        with cluster.measuring("a scrub without its pauses"):
            node.directory.with_suffix(".scrub").touch()
            cluster.wait_until(lambda: cluster.latest(node).scrub_ended_s)

    def repair(self) -> None:
        """Flip a bit in one entry of a follower, and read that entry until the follower notices."""
        cluster, node = self._cluster, self._cluster.followers[0]
        with (node.directory / "shard-0/data.mdb").open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            pages[pages.find(address(DAMAGED).encode())] ^= 1

        def has_logged(text: str) -> bool:
            return text in node.log_file.read_text("utf-8")

        def has_noticed() -> bool:
            self._store.append(DAMAGED, rewind.NewEvent("Changed", many_streams.DATA))
            return bool(list(self._store.read(DAMAGED, consistency="any"))) and has_logged("under quarantine")

        cluster.wait_until(has_noticed)
        with cluster.measuring("the repair of one entry"):
            cluster.wait_until(lambda: has_logged("has been repaired"))
            cluster.run("rewind", "status", "--wait")

    def replace_nodes(self) -> None:
        """Add two nodes, and remove the two followers."""
        cluster, old = self._cluster, self._cluster.followers
        for _ in old:
            cluster.add_node()
        cluster.wait_ready()
        with cluster.measuring("a copy to each of two new nodes"):
            cluster.run("rewind", "node", "remove", ",".join(node.name for node in old), "--wait")
            cluster.run("rewind", "status", "--wait")
        for node in old:
            node.stop()
            cluster.nodes.remove(node)
            shutil.rmtree(node.directory)

    def fail_over(self) -> None:
        """Kill the leader, check all events at its successor, and start it again."""
        cluster, leader = self._cluster, self._cluster.leader
        with cluster.measuring("a failover, and a start after `kill -9`"):
            cluster.kill(leader)
            self._store.append("after", rewind.NewEvent("Changed", many_streams.DATA))
            cluster.start_node(leader)
            cluster.run("rewind", "status", "--wait")
        successor = cluster.leader.name
        cluster.run("rewind", "partition", "transfer", many_streams.PARTITION, successor, "--wait")
        with cluster.measuring("a read of all events"):
            self._check_events()

    def _check_events(self) -> None:
        filled, steady = self._filled, len(self._cluster.writer.latencies_s)
        count = version_sum = 0
        for event in self._store.read_all():
            if event.stream[0] == "o":
                count, version_sum = count + 1, version_sum + event.version
        if (count, version_sum) != (filled.events, filled.version_sum):
            raise BenchError(f"the store has {count:,} of {filled.events:,} events, or they have other versions")
        numbers = Random(1).choices(range(filled.ticks * COHORT), k=CHECKED_STREAMS)
        lengths = {
            many_streams.stream_name(each): many_streams.version_after(filled.ticks, each // COHORT) for each in numbers
        }
        for stream, length in lengths.items():
            if [event.version for event in self._store.read(stream)] != list(range(1, length + 1)):
                raise BenchError(f"the stream {stream} lacks some of its {length} events")
        if sum(1 for _ in self._store.read(STEADY_STREAM)) < steady:
            raise BenchError("an acknowledged append of the steady writer is missing")

    def expire(self) -> None:
        """Let retention take the older half."""
        cluster, words = self._cluster, ("context", "retention", "default", "--max-events", self._filled.events // 2)
        with cluster.measuring("retention of the older half"):
            self._compact(lambda: cluster.run("rewind", *words, "--yes"))
            cluster.wait_until(lambda: not any(cluster.latest(node).has_index_work for node in cluster.nodes))


def _check_erased(node: str, pages: mmap.mmap) -> None:
    with pages:
        found = [marked for marked in MARKED if pages.find(address(marked).encode(), 0) >= 0]
    if ERASED in found or FORGOTTEN in found or DAMAGED not in found:
        raise BenchError(f"after the erasures, the file of {node} has the addresses of {found}")


def measure(directory: Path, events: int, entry_events: int) -> tuple[dict[str, Cost], list[str], Filled]:
    """Fill a store in an empty directory, and do all operations on it."""
    port_base = free_port_base(5)
    filled = many_streams.fill(directory, port_base, events, entry_events)
    size = (directory / "n1/shard-0/data.mdb").stat().st_size
    say(f"{filled.events:,} events take {size / MEGABYTE:,.0f} MB on each node")
    with OperatedCluster(directory, port_base) as cluster:
        cluster.start()
        cluster.wait_ready()
        with rewind.connect(cluster.servers) as steady, rewind.connect(cluster.servers, timeout=3600) as store:
            cluster.writer = SteadyWriter(steady)
            cluster.writer.start()
            operations = Operations(cluster, store, filled)
            operations.notes.append(f"{filled.events:,} events take {rounded(size / 1e9)} GB on each node.")
            cluster.run("rewind", "settings", "defrag-every", "never")
            operations.merge()
            cluster.run("rewind", "settings", "copy-share", "100")
            operations.erase()
            operations.back_up()
            operations.scrub()
            operations.repair()
            operations.replace_nodes()
            operations.fail_over()
            operations.expire()
            cluster.writer.stopping.set()
            cluster.writer.join()
    return cluster.costs, operations.notes, filled


def table_of(costs: dict[str, Cost], events: int) -> Table:
    """Return a row for each operation."""
    head = ["operation", "seconds", "µs for an event: node", "program", "longest turn, ms of CPU time"]
    return [
        [*head, "longest append, ms", "memory, MB", "segments", "elections"],
        *(
            [
                name,
                *map(rounded, (each.seconds, 1e6 * each.node_cpu_s / events, 1e6 * each.program_cpu_s / events)),
                *map(rounded, (each.turn_cpu_ms, each.append_ms, each.memory_bytes / MEGABYTE)),
                *map(str, (each.segments, each.elections)),
            ]
            for name, each in costs.items()
        ),
    ]


@click.command(context_settings={"show_default": True})
@click.option("--events", type=click.IntRange(10_000), default=70_000_000, help="The events in the one partition.")
@click.option("--single", is_flag=True, help=f"Give each append a log entry of its own.  [default: {COHORT} share one]")
@OUTPUT
def main(events: int, single: bool, output: Path | None) -> None:
    """Measure merges, erasures, backups, repairs and new nodes on a large store."""
    entry_events = 1 if single else COHORT
    with exit_on_error("operations"), TemporaryDirectory(prefix="rewind-operations-") as directory:
        check_disk_space(Path(directory), events * EVENT_BYTES[entry_events], "lower --events", nodes=COPIES)
        costs, notes, filled = measure(Path(directory), events, entry_events)
        blocks: dict[str, Table | str] = {
            "costs": table_of(costs, filled.events),
            "notes": " ".join([*notes, conditions()]),
        }
        figures = {name: asdict(cost) for name, cost in costs.items()}
        publish(f"operations/{events}/{entry_events}", blocks, figures, output)


if __name__ == "__main__":
    main()
