"""Measures one small shop with `rewind.app`, and with the library `eventsourcing` on PostgreSQL.

    python tests/benchmarks/applications.py [--rounds 7] [--workloads new-1,rebuild-sqlite] [--encrypted new-1]

Each side has three servers, and acknowledges a command once two have synced it. The sides take turns in each round,
and ratios are computed within a round. All events are written by commands, one at a time. Rewind runs with and
without `speculative`.
"""

import os
import statistics
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from operator import methodcaller, truediv
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from programs import exit_on_error, rotated, say
from shops.shop import SAVED_TOGETHER, THREADS, Shop
from shops.side import BUYERS, CACHED_PAUSE_S, HANDLER_S, OTHER_EVENTS_PER_S, Side
from shops.with_eventsourcing import EventsourcingShop
from shops.with_rewind import RewindShop
from stores.postgresql_servers import EncryptedPostgresqlServers, PostgresqlServers
from stores.rewind_servers import EncryptedRewindServers, RewindServers
from tables import IMITATION, OUTPUT, cell, conditions, publish, rounded

from rewind.bench.fleet import BenchError

CACHED = f"commands a second on cached streams after a pause of {CACHED_PAUSE_S} s"
ENCRYPTED = "new-1,new-16,cold-1,visible-sqlite,reaction"
SUMMARY = ("new-1", "new-16", "busy", "bulk", "bulk-saved", "visible-sqlite", "many-targets", "rebuild-sqlite")
HEADLINE = (
    "busy",
    "new-16",
    "rebuild-sqlite",
    "new-1",
    "visible-sqlite",
)  # The README has these, and their losses too.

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
    "busy": (f"commands a second on one stream, {BUYERS} threads", methodcaller("busy")),
    "bulk": ("commands a second in a bulk job; `eventsourcing` in a loop", methodcaller("bulk", 1)),
    "bulk-saved": (
        f"commands a second in a bulk job; `eventsourcing` saves {SAVED_TOGETHER} at a time",
        methodcaller("bulk", SAVED_TOGETHER),
    ),
    "long": ("ms to load a long stream with closing events or snapshots", methodcaller("long_ms")),
    "visible-sqlite": ("ms from a command to its read model in SQLite", methodcaller("visible_ms", in_sqlite=True)),
    "visible-pg": ("ms from a command to its read model in PostgreSQL", methodcaller("visible_ms", in_sqlite=False)),
    "visible-beside": (
        f"ms from a command to its read model in SQLite, beside {OTHER_EVENTS_PER_S} other events a second",
        methodcaller("visible_beside_ms"),
    ),
    "reaction": ("ms from a command to its reaction", methodcaller("reaction_ms")),
    "one-target": ("reactions a second on one target", methodcaller("reactions", one_target=True)),
    "many-targets": ("reactions a second on many targets", methodcaller("reactions", one_target=False)),
    "rebuild-sqlite": ("events a second in a rebuild into SQLite", methodcaller("rebuild", in_sqlite=True)),
    "rebuild-pg": ("events a second in a rebuild into PostgreSQL", methodcaller("rebuild", in_sqlite=False)),
    "rebuild-bulk": (
        "events a second in a rebuild into PostgreSQL, with one statement a batch",
        methodcaller("rebuild", in_sqlite=False, in_bulk=True),
    ),
    "slow-handler": (
        f"events a second if a handler waits {1000 * HANDLER_S:g} ms",
        methodcaller("slow_handler"),
    ),
}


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


def _medians(figures: dict[str, Figures], names: Sequence[str]) -> list[list[str]]:
    """Return a table for the manual or the README."""
    medians = (
        [WORKLOADS[name][0], *(rounded(statistics.median(figures[name][side])) for side in ("rewind", "eventsourcing"))]
        for name in names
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
    tables = {"summary": _medians(figures, SUMMARY), "results": table}
    if IMITATION not in os.environ:
        tables["headline"] = _medians(figures, HEADLINE)
    publish("applications", {**tables, "conditions": method}, figures, output)


if __name__ == "__main__":
    main()
