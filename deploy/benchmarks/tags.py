"""Measures what tags, queries and append conditions cost a node, in CPU time and within one process.

    python deploy/benchmarks/tags.py [--baseline OTHER/bin/python] [--events 1000000] [--run 100]

It fills two replicas in a temporary directory (`TMPDIR`) with the same events, with three tags each and without tags.
`--run 1` stands for events that were appended one at a time. Each stream has ten events, far apart. Reads are medians,
with cold caches in the node and warm ones in the kernel. The exit code is 1 if a read or a check has a wrong result.
"""

# The baseline runs this file too, so the names of 0.4.0 are imported where they are used.
import gc
import json
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

import click
from programs import exit_on_error, say

import rewind
from rewind_cluster.batches import AppendRun
from rewind_cluster.columns import ID_BYTES, Events, pack_events
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.records import NO_SESSION, RecordBatch, pack_run
from rewind_node.connections.clients import Client
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.data_partition import RANGE_COST_MAX
from rewind_node.partition.reads.range_reader import Limits, Range, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import StreamReader
from rewind_node.server import GC_ALLOCATIONS, GC_GENERATION
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.store import Store
from rewind_node.testing import MemoryCluster

PARTITION = CONTEXT = 1
STREAM_EVENTS = 10
GROUPS = 1000
DATA = bytes(100)
LIMITS = Limits(4096, 1 << 20, RANGE_COST_MAX)
COMMIT_EVENTS = 10_000
ROUNDS, SCAN_ROUNDS = 21, 3
FLOOD_CHECKS = 1000

Figures = dict[str, float]  # They are milliseconds.


def cpu_ms(work: Callable[[], object], rounds: int = ROUNDS) -> float:
    """Return the median CPU time of a call."""
    times = []
    for _ in range(rounds):
        began = time.process_time()
        work()
        times.append(1000 * (time.process_time() - began))
    return median(times)


def expect(found: object, expected: object) -> None:
    """Exit unless a result is right."""
    if found != expected:
        raise click.ClickException(f"a result is {found}, not {expected}")


class Replica:
    """A log with its index. The events of stream 0 have the type `Rare`, and those of odd streams `Frequent`."""

    def __init__(self, store: Store) -> None:
        store.raise_format()
        store.create_partition(PARTITION)
        self.store, self.index = store, EventIndex(PARTITION, store, 0)

    def fill(self, events: int, run: int, tags_of: Callable[[int], list[str]] | None = None) -> float:
        """Log and apply events in entries of one run. Return the time for applying, checkpoints and merges."""
        spent_ms = 0.0
        for start in range(0, events, run):
            places = [divmod(each, events // STREAM_EVENTS) for each in range(start, min(events, start + run))]
            entry = self._entry([stream for _, stream in places], [earlier + 1 for earlier, _ in places], tags_of)
            self.store.append_entries(PARTITION, [entry])
            spent_ms += cpu_ms(partial(self._apply, entry), 1)
            if start % COMMIT_EVENTS < run:
                self.store.commit()
        self.store.commit()
        gc.freeze()  # as a node does
        return spent_ms

    def _entry(self, streams: list[int], versions: list[int], tags_of: Callable[[int], list[str]] | None) -> Entry:
        index, count, metadatas = self.index.applied + 1, len(streams), None
        header: dict[str, Any] = {"term": 1, "index": index, "timestamp": index << 16, "previous_digest": NO_DIGEST}
        if tags_of is not None:
            from rewind_cluster.tags import EMPTY_MAP, join_tags

            header["has_tags"], metadatas = True, [join_tags(tags_of(each), EMPTY_MAP) for each in streams]
        types = ["Frequent" if each % 2 else "Other" if each else "Rare" for each in streams]
        run = RecordBatch(NO_SESSION, 1, 1, 0, [f"stream-{each}" for each in streams], versions, None, None)
        body = pack_run(run, pack_events(Events(bytes(ID_BYTES * count), types, [DATA] * count, metadatas)))
        position = self.index.position(CONTEXT) + 1
        return Entry.build(RECORDS, context=CONTEXT, first_position=position, event_count=count, body=body, **header)

    def _apply(self, entry: Entry) -> None:
        self.index.apply(entry)
        if self.index.checkpoint_due:
            self.index.begin_checkpoint()
        self.index.checkpoint_and_compact()

    def reply(self, after: int, *wanted: Any) -> Range:
        """Return one range. `wanted` are the arguments of `Selection.check`."""
        return RangeReader(self.store).read(self.index, CONTEXT, after, Selection.check(*wanted), LIMITS, reverse=False)

    def read(self, expected: int, *wanted: Any) -> None:
        """Read all ranges, which must have so many events."""
        after = events = 0
        while after < self.index.position(CONTEXT):
            found = self.reply(after, *wanted)
            after, events = found.through, events + found.events
        expect(events, expected)

    def read_stream(self) -> None:
        """Read the events of one stream."""
        chunk = StreamReader(self.store, self.index).chunk(CONTEXT, "stream-7", 0, 4096, 1 << 20, reverse=False)
        expect(len(chunk.appends), STREAM_EVENTS)

    def reads_by_type(self) -> Figures:
        """Time reads by type, which are scans unless the events have tags."""
        frequent = self.index.position(CONTEXT) // STREAM_EVENTS // 2 * STREAM_EVENTS
        return {
            "a rare type": cpu_ms(partial(self.read, STREAM_EVENTS, ["Rare"], ""), SCAN_ROUNDS),
            "a frequent type": cpu_ms(partial(self.read, frequent, ["Frequent"], ""), SCAN_ROUNDS),
        }

    def check(self, query: Any, after: int, times: int = 1) -> object:
        """Check a condition so many times in one turn, for four connections, and return the first obstacle."""
        from rewind_cluster.queries import ConditionRow
        from rewind_node.partition.appends.conditions import Conditions

        conditions, head = Conditions(self.index, RangeReader(self.store), {}), self.index.position(CONTEXT)
        run = AppendRun(1, b"", ["new"], [0], None, None, b"", condition=ConditionRow(query, after, ""))
        clients = [Client(b"", "", 0) for _ in range(min(4, times))]
        obstacles = [conditions.check(clients[each % 4], CONTEXT, run, head=head, expired=0) for each in range(times)]
        return obstacles[0]


@contextmanager
def empty_replica() -> Iterator[Replica]:
    """Yield a replica in a temporary directory."""
    with tempfile.TemporaryDirectory() as folder, closing(DataDirectory.open(Path(folder, "node"))) as directory:
        yield Replica(directory.store)
    gc.unfreeze()


def query_of(*tag_lists: Sequence[str], types: int = 0) -> Any:
    """Return a query with a match for each list of tags, and so many types in each that no event has."""
    from rewind_cluster.queries import MatchRow

    return tuple(MatchRow(tuple(f"{tags}{each}" for each in range(types)), tuple(tags)) for tags in tag_lists)


def without_tags(events: int, run: int) -> Figures:
    """Return the figures that those with tags are compared with: a stream read, and scans."""
    with empty_replica() as replica:
        figures = {"applying 1,000 events": replica.fill(events, run) * 1000 / events}
        figures |= {"ten events by tag, or by stream": cpu_ms(replica.read_stream)} | replica.reads_by_type()
    return figures | {"a rare tag with one that all have": figures["a rare type"]}


def with_tags(events: int, run: int) -> Figures:
    """Return the figures of events with a tag for their stream, one for their group, and one that all have."""
    with empty_replica() as replica:
        spent_ms = replica.fill(events, run, lambda stream: [f"id:{stream}", f"group:{stream % GROUPS}", "all"])
        read, two_tags = partial(replica.read, STREAM_EVENTS, None, ""), query_of(["id:1"], ["id:2"])
        groups = [[f"group:{number}"] for number in range(64)]
        return {
            "applying 1,000 events": spent_ms * 1000 / events,
            "ten events by tag, or by stream": cpu_ms(partial(read, query_of(["id:7"]))),
            **replica.reads_by_type(),
            "a rare tag with one that all have": cpu_ms(partial(read, query_of(["all", "id:7"]))),
            "an accepted condition on two tags": cpu_ms(lambda: expect(replica.check(two_tags, events - 50), None)),
            **at_limits(replica, "3 tags", [query_of(*groups), query_of(*groups, types=4)]),
        }


def with_most_tags() -> Figures:
    """Return the figures of the largest runs, whose events have all the tags of a query's matches but never match."""
    tags = [f"tag:{number}" for number in range(64)]
    with empty_replica() as replica:
        replica.fill(5120, 512, lambda stream: tags[stream % 2 :: 2])
        return at_limits(replica, "32 tags", [query_of(*zip(tags[::2], tags[1::2], strict=True))])


def at_limits(replica: Replica, events_have: str, queries: Sequence[Any]) -> Figures:
    """Return the figures of the slowest of some queries."""
    loads: dict[str, Callable[[Any], object]] = {
        "a reply": partial(replica.reply, 0, None, ""),
        "a check": partial(replica.check, after=0),
        f"a turn with {FLOOD_CHECKS:,} checks": partial(replica.check, after=0, times=FLOOD_CHECKS),
    }
    return {
        f"{name} at the query limits, events with {events_have}": max(
            cpu_ms(partial(load, each), 5) for each in queries
        )
        for name, load in loads.items()
    }


def repetition() -> Figures:
    """Return the time of a client and a node together for a large append with a condition, and for its repetition."""
    pairs = []
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url, credentials="") as store:
        for tag in "abcde":
            events = [rewind.NewEvent("T", DATA, uuid4(), tags=[tag]) for _ in range(1000)]
            parts = [(f"{{key}}{event.id}", event, rewind.ANY) for event in events]
            condition = rewind.Condition(rewind.Match(tags=[tag]), prefix="{key}")
            pairs.append([cpu_ms(partial(store.append_many, parts, condition=condition), 1) for _ in range(2)])
    original, repeated = map(median, zip(*pairs, strict=True))
    return {"an append to 1,000 streams, with its client": original, "its repetition": repeated}


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))
@click.option("--baseline", type=click.Path(exists=True, dir_okay=False), help="The Python of 0.3.0 or later.")
@click.option("--events", type=click.IntRange(1000), default=1_000_000, show_default=True)
@click.option("--run", type=click.IntRange(1, 100), default=100, show_default=True, help="Events in each log entry.")
@click.option("--as-baseline", is_flag=True, hidden=True)
def main(baseline: str | None, events: int, run: int, as_baseline: bool) -> None:
    """Print each figure with tags, and where there is one, the figure without tags and their ratio."""
    events -= events % STREAM_EVENTS
    with exit_on_error("tags"):
        say(f"measuring {events:,} events{' on the baseline' * as_baseline}")
        others = {"without tags": without_tags(events, run)}
        if as_baseline:
            click.echo(json.dumps(others["without tags"]))
            return
        if baseline:
            command = [baseline, __file__, f"--events={events}", f"--run={run}", "--as-baseline"]
            done = subprocess.run(command, stdout=subprocess.PIPE, check=False)  # noqa: S603 - the user names it
            if done.returncode:
                raise click.ClickException("the baseline has failed; see above")
            others["baseline"] = json.loads(done.stdout)
        figures = with_tags(events, run) | with_most_tags() | repetition()
    click.echo("| CPU ms | with tags |" + "".join(f" {name} | ratio |" for name in others))
    click.echo("|---|--:|" + "--:|--:|" * len(others))
    for name, own in figures.items():
        cells = [
            f" {each[name]:,.2f} | {own / each[name]:.3g} |" if name in each else " | |" for each in others.values()
        ]
        click.echo(f"| {name} | {own:,.2f} |{''.join(cells)}")


if __name__ == "__main__":
    gc.set_threshold(GC_ALLOCATIONS, GC_GENERATION, GC_GENERATION)
    main()
