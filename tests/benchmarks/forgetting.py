"""Measures `forget` against a read of all events, and the replay of a context with erased fields against one without.

    python tests/benchmarks/forgetting.py [--events 1000000]

Two contexts on one node get the same orders, one event in each append. In one, a hundred customers are forgotten,
who have one order in a hundred. The replays of the two contexts alternate, and their medians count.
"""

import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import click
from growth import append_all, serving, wait_until
from own_cluster import cpu_s_of
from programs import exit_on_error, say
from tables import conditions

import rewind
from rewind.app import Codec, Commands
from rewind.bench.fleet import BenchError
from rewind_node.tools.local.local_cluster import LocalNode

PARTITIONS = 4
PERSONS = 100
STREAM_EVENTS = 20
OPEN_ORDERS = 1000  # The events of so many orders are interleaved.
PADDING = "x" * 200

Times = tuple[float, float]  # the elapsed seconds, and the CPU time of the node and the client


@dataclass
class Placed:
    """An order's first event."""

    customer: int
    text: str
    name: str | None = None


@dataclass
class Added:
    """An event without personal data. It names the customer, so `forget` must read it."""

    customer: int
    text: str


@dataclass
class Shipped:
    """An order's last event, which inherits its owner."""

    text: str
    address: str | None = None


PERSONAL = {Placed: {"name": "customer"}, Shipped: {"address": "customer"}}
CODEC = Codec(Placed | Added | Shipped, tags={"customer": "customer"}, personal=PERSONAL)


def history(store: rewind.Store, orders: int) -> Iterator[tuple[rewind.Store, str, rewind.NewEvent]]:
    """Yield the appends of some orders."""
    for first in range(0, orders, OPEN_ORDERS):
        for step in range(STREAM_EVENTS):
            for order in range(first, min(first + OPEN_ORDERS, orders)):
                customer = order % (100 * PERSONS)
                later = Added(customer, PADDING) if step < STREAM_EVENTS - 1 else Shipped(PADDING, "1 Elm Row")
                yield store, f"order-{order}", CODEC.encode(later if step else Placed(customer, PADDING, "Ada"))


def timed(node: LocalNode, action: Callable[[], object]) -> Times:
    """Return the times of a call."""
    began_s, cpu_s = time.monotonic(), cpu_s_of(node) + time.process_time()
    action()
    return time.monotonic() - began_s, cpu_s_of(node) + time.process_time() - cpu_s


def replays(node: LocalNode, stores: list[rewind.Store], rounds: int) -> list[Times]:
    """Return the median times of reading each store's events."""
    samples = [
        [timed(node, partial(deque, store.read_all(ordered=False), 0)) for store in stores] for _ in range(rounds)
    ]
    return [tuple(map(statistics.median, zip(*own, strict=True))) for own in zip(*samples, strict=True)]


def report(what: str, first: Times, second: Times) -> None:
    """Print the ratios of two measurements."""
    elapsed, cpu = (
        f"{one / other:.2f} ({one:.2f} s / {other:.2f} s)" for one, other in zip(first, second, strict=True)
    )
    click.echo(f"{what}: {elapsed}, by CPU time {cpu}")


@click.command(context_settings={"show_default": True})
@click.option("--events", type=click.IntRange(STREAM_EVENTS), default=1_000_000, help="The events in each context.")
@click.option("--rounds", type=click.IntRange(1), default=7, help="The replays of each context.")
@click.option("--pipelined/--no-pipelined", default=True, help="Without it, each event has a log entry of its own.")
def main(events: int, rounds: int, pipelined: bool) -> None:
    """Measure the costs of forgetting persons."""
    with exit_on_error("forgetting"), serving(PARTITIONS) as (cluster, admin):
        node, orders = cluster.nodes[0], events // STREAM_EVENTS
        stores = [admin.with_context(admin.create_context(name).name) for name in ("usual", "erased")]
        for store in stores:
            say(f"appending {events:,} events")
            if pipelined:
                append_all(history(store, orders))
            else:
                deque((store.append(stream, event) for _, stream, event in history(store, orders)), 0)
        usual, reading = replays(node, stores, rounds)
        report("rate of replay before forget, to the usual one", usual, reading)
        commands, changed = Commands(stores[1], CODEC, int, lambda state, _: state), {}
        persons = [f"customer:{100 * number}" for number in range(PERSONS)]
        forgetting = timed(node, lambda: changed.update(commands.forget(*persons)))
        if len(changed) != len(range(0, orders, 100)):
            raise BenchError(f"forget has changed {len(changed)} of {orders} streams")
        report("time of forget, to that of reading", forgetting, reading)
        report("rate of replay right after forget", *replays(node, stores[::-1], 1)[::-1])
        wait_until(lambda: all(each.stage == "defrag" for each in admin.deletions().waiting), "the logs are compacted")
        report("rate of replay after the compaction", *replays(node, stores, rounds))
    click.echo(conditions())


if __name__ == "__main__":
    main()
