"""Measures one small shop with `rewind.app`, and with the library `eventsourcing` on PostgreSQL.

    python tests/benchmarks/applications.py [--rounds 7] [--workloads new-1,rebuild-sqlite] [--encrypted new-1]

Each side has three servers, and acknowledges a command once two have synced it. The sides take turns in each round,
and ratios are computed within a round. All events are written by commands, one at a time. Rewind runs with and
without `speculative`.
"""

import queue
import random
import sqlite3
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import cached_property, partial
from importlib.metadata import version
from operator import methodcaller, truediv
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import UUID, uuid4

import click
import psycopg
from programs import exit_on_error, rotated, say
from shops.shop import CENTS, THREADS, TIMEOUT_S, ReadModel, Shop, unique_name
from shops.with_eventsourcing import EventsourcingShop
from shops.with_rewind import RewindShop
from stores.postgresql_servers import EncryptedPostgresqlServers, PostgresqlServers
from stores.rewind_servers import EncryptedRewindServers, RewindServers
from tables import OUTPUT, cell, conditions, publish, rounded

from rewind.app.commands.entries import LEASE_S
from rewind.bench.fleet import BenchError

STREAM_EVENTS = 20
WARM_UP = 7 * THREADS  # These commands are not timed. psycopg prepares a statement at its sixth use on a connection.
PAUSE_S = (0.004, 0.012)  # between the commands whose latency is measured
# Rewind trusts a cached stream for one second, and `speculative` for five. The pause puts each stream between the two.
CACHED_PAUSE_S = 2
CACHED_STREAMS = 240  # At 80 commands a second, so many take the remaining three seconds.
CACHED = f"commands a second on cached streams after a pause of {CACHED_PAUSE_S} s"
ENCRYPTED = "new-1,new-16,cold-1,visible-sqlite,reaction"
SUMMARY = ("new-1", "new-16", "start-1", "visible-sqlite", "many-targets", "rebuild-sqlite")  # for the manual

Figures = dict[str, list[float]]  # each side's figure of each round

WORKLOADS = {
    "new-1": ("commands a second on new streams, 1 thread", methodcaller("new", 1)),
    "new-16": ("commands a second on new streams, 16 threads", methodcaller("new", THREADS)),
    "start-1": ("new streams a second with `start`, 1 thread", methodcaller("new", 1, "start")),
    "start-16": ("new streams a second with `start`, 16 threads", methodcaller("new", THREADS, "start")),
    "cold-1": ("commands a second on cold streams, 1 thread", methodcaller("cold", 1)),
    "cold-16": ("commands a second on cold streams, 16 threads", methodcaller("cold", THREADS)),
    "cached-1": (f"{CACHED}, 1 thread", methodcaller("cached", 1)),
    "cached-16": (f"{CACHED}, 16 threads", methodcaller("cached", THREADS)),
    "visible-sqlite": ("ms from a command to its read model in SQLite", methodcaller("visible_ms", in_sqlite=True)),
    "visible-pg": ("ms from a command to its read model in PostgreSQL", methodcaller("visible_ms", in_sqlite=False)),
    "reaction": ("ms from a command to its reaction", methodcaller("reaction_ms")),
    "one-target": ("reactions a second on one target", methodcaller("reactions", one_target=True)),
    "many-targets": ("reactions a second on many targets", methodcaller("reactions", one_target=False)),
    "rebuild-sqlite": ("events a second in a rebuild into SQLite", methodcaller("rebuild", in_sqlite=True)),
    "rebuild-pg": ("events a second in a rebuild into PostgreSQL", methodcaller("rebuild", in_sqlite=False)),
}


def rate(command: Callable[[UUID], object], orders: Sequence[UUID], threads: int = THREADS) -> float:
    """Execute a command for each order, and return how many that were a second."""
    began_s = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda first: list(map(command, orders[first::threads])), range(threads)))
    return len(orders) / (time.perf_counter() - began_s)


def new_orders(count: int) -> list[UUID]:
    """Return the IDs of some orders."""
    return [uuid4() for _ in range(count)]


class Side:
    """The workloads on the shops of one side. A round has `size` commands or reactions."""

    def __init__(self, open_shop: Callable[[], Shop], size: int, postgresql: str, stack: ExitStack) -> None:
        self._open, self._size, self._postgresql, self._stack = open_shop, size, postgresql, stack
        self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="rewind-applications-")))
        self._orders, self._items = new_orders(size), 0  # in `_history`

    @cached_property
    def _history(self) -> Shop:
        shop = self._stack.enter_context(closing(self._open()))
        rate(shop.place, self._orders)
        for _ in range(STREAM_EVENTS - 1):
            self._add_items(shop, self._orders, THREADS)
        return shop

    def _add_items(self, shop: Shop, orders: Sequence[UUID], threads: int) -> float:
        self._items += len(orders)
        shop.tune_for(threads)
        return rate(shop.add_item, orders, threads)

    def new(self, threads: int, method: str = "place") -> float:
        """Return the rate of commands that begin a stream."""
        with closing(self._open()) as shop:
            shop.tune_for(threads)
            rate(getattr(shop, method), new_orders(WARM_UP), threads)
            return rate(getattr(shop, method), new_orders(self._size), threads)

    def cold(self, threads: int) -> float:
        """Return the rate of commands that must read their stream. Each round makes the streams one event longer."""
        self._history.empty_cache()
        return self._add_items(self._history, self._orders, threads)

    def cached(self, threads: int) -> float:
        """Return the rate of commands on streams that this process has written last, before a pause."""
        shop, orders, began_s = self._history, self._orders[:CACHED_STREAMS], time.perf_counter()
        self._add_items(shop, orders, THREADS)
        written_s = time.perf_counter() - began_s
        time.sleep(CACHED_PAUSE_S)
        found = self._add_items(shop, orders, threads)
        if CACHED_PAUSE_S + max(written_s, len(orders) / found) >= LEASE_S:
            raise BenchError(f"cached streams became older than {LEASE_S:g} s on this machine; give a smaller --size")
        return found

    def visible_ms(self, *, in_sqlite: bool) -> float:
        """Return the median time from the beginning of a command until its caller knows that a read model has it."""
        model = self._model(in_sqlite)
        with closing(self._open()) as shop, shop.projecting(model) as wait:
            shop.tune_for(1)
            return self._latency_ms(lambda order: wait(shop.place(order)))

    def reaction_ms(self) -> float:
        """Return the median time from the beginning of a command until its reaction is durable."""
        done = queue.SimpleQueue[None]()
        with closing(self._open()) as shop, shop.reacting(False, partial(done.put, None)):
            shop.tune_for(1)
            return self._latency_ms(lambda order: (shop.place(order), done.get(timeout=TIMEOUT_S)))

    def _latency_ms(self, operation: Callable[[UUID], object]) -> float:
        times_s = []
        for order in new_orders(WARM_UP + self._size // 8):
            time.sleep(random.uniform(*PAUSE_S))
            began_s = time.perf_counter()
            operation(order)
            times_s.append(time.perf_counter() - began_s)
        return 1000 * statistics.median(times_s[WARM_UP:])

    def reactions(self, *, one_target: bool) -> float:
        """Return the rate at which one process works off a backlog of orders, from its first reaction on."""
        done = queue.SimpleQueue[float]()
        with closing(self._open()) as shop:
            rate(shop.place, new_orders(self._size))
            with shop.reacting(one_target, lambda: done.put(time.perf_counter())):
                times_s = [done.get(timeout=TIMEOUT_S) for _ in range(self._size)]
        return (self._size - 1) / (max(times_s) - min(times_s))

    def rebuild(self, *, in_sqlite: bool) -> float:
        """Return the rate at which a new projection applies the history, and check its result."""
        seconds = self._history.rebuild_s(model := self._model(in_sqlite))
        connection: Any = sqlite3.connect(model.path) if model.path else psycopg.connect(self._postgresql)
        with closing(connection):
            if (found := connection.execute(model.totals).fetchone()) != (self._size, self._items * CENTS):
                raise BenchError(f"a read model has the wrong totals {found}")
        return (self._size + self._items) / seconds

    def _model(self, in_sqlite: bool) -> ReadModel:
        return ReadModel(self._folder / unique_name() if in_sqlite else None)


def measure(workloads: Sequence[str], rounds: int, size: int, *, is_encrypted: bool) -> dict[str, Figures]:
    """Start the servers of both stores, and return the figures of each workload."""
    nodes = EncryptedRewindServers() if is_encrypted else RewindServers()
    postgresql = EncryptedPostgresqlServers() if is_encrypted else PostgresqlServers()
    if missing := postgresql.missing():
        raise BenchError(f"PostgreSQL is missing: {missing}")
    with ExitStack() as stack:
        for servers in postgresql, nodes:
            folder = stack.enter_context(TemporaryDirectory(prefix=f"rewind-applications-{servers.name}-"))
            stack.callback(servers.stop)
            servers.start(Path(folder))
        url = "postgresql://{user}@{host}:{port}/{database}".format(**postgresql.address())
        shops: dict[str, Callable[[], Shop]] = {
            "rewind": partial(RewindShop, postgresql=url, **nodes.address()),
            "speculative": partial(RewindShop, postgresql=url, speculative=True, **nodes.address()),
            "eventsourcing": partial(EventsourcingShop, postgresql.address()),
        }
        sides = {name: Side(shop, size, url, stack) for name, shop in shops.items()}
        figures = {name: {side: list[float]() for side in sides} for name in workloads}
        for name, found in figures.items():
            say(WORKLOADS[name][0])
            for number in range(rounds):
                for side in rotated(list(sides), number):
                    found[side].append(WORKLOADS[name][1](sides[side]))
    return figures


def _row(title: str, found: Figures) -> list[str]:
    ratios = [map(truediv, found[side], found["eventsourcing"]) for side in ("rewind", "speculative")]
    return [title, *map(cell, found.values()), *map(cell, ratios)]


def _summary(figures: dict[str, Figures]) -> list[list[str]]:
    """Return the manual's table, which has only medians."""
    medians = (
        [WORKLOADS[name][0], *(rounded(statistics.median(figures[name][side])) for side in ("rewind", "eventsourcing"))]
        for name in SUMMARY
        if name in figures
    )
    return [["", "`rewind.app`", "`eventsourcing` on PostgreSQL"], *medians]


def _names(_context: click.Context, _parameter: click.Parameter, value: str) -> list[str]:
    names = value.split(",") if value else []
    if unknown := set(names) - WORKLOADS.keys():
        raise click.BadParameter(f"{min(unknown)!r} is none of {', '.join(WORKLOADS)}")
    return names


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=7, help="The turns of each side in each workload.")
@click.option("--size", type=click.IntRange(THREADS), default=480, help="The commands in a round.")
@click.option("--workloads", default=",".join(WORKLOADS), callback=_names, help="With commas between them.")
@click.option("--encrypted", default=ENCRYPTED, callback=_names, help='Those to run with encryption, or "" for none.')
@OUTPUT
def main(rounds: int, size: int, workloads: list[str], encrypted: list[str], output: Path | None) -> None:
    """Measure a whole application on Rewind and on PostgreSQL."""
    if not workloads and not encrypted:
        raise click.UsageError("name a workload in --workloads or --encrypted")
    sides = "`rewind.app`", "with `speculative`", "`eventsourcing` on PostgreSQL"
    table = [["", *sides, "ratio", "ratio with `speculative`"]]
    figures = {}
    with exit_on_error("applications"):
        for names, suffix in (workloads, ""), (encrypted, ", encrypted"):
            for name, found in (measure(names, rounds, size, is_encrypted=bool(suffix)) if names else {}).items():
                figures[name + suffix] = found
                table.append(_row(WORKLOADS[name][0] + suffix, found))
    versions = [
        PostgresqlServers().versions().partition(",")[0],
        *(f"{each} {version(each)}" for each in ("eventsourcing", "psycopg")),
    ]
    method = conditions(f"{rounds} rounds", ", ".join(versions))
    publish("applications", {"summary": _summary(figures), "results": table, "conditions": method}, figures, output)


if __name__ == "__main__":
    main()
