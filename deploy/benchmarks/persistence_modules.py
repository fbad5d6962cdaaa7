"""Measures the library `eventsourcing` on Rewind, and on its own modules for SQLite and PostgreSQL.

    python deploy/benchmarks/persistence_modules.py [--rounds 3] [--seconds 1]

Each load is the same code for all modules, on an application that is new. The modules take turns within a load, in
another order each round, and a ratio is of figures of the same round.
"""

import os
import sqlite3
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from importlib.metadata import version
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import UUID, uuid4

import click
from eventsourcing.domain import Aggregate
from eventsourcing.persistence import StoredEvent, Tracking
from eventsourcing.system import Follower
from programs import exit_on_error, rotated, say
from stores.postgresql_servers import BINARIES, PostgresqlServers
from stores.rewind_servers import RewindServers
from stores.server_processes import output_of, program
from tables import OUTPUT, Table, cell, conditions, publish

from rewind.bench.fleet import BenchError
from rewind.bench.machine import sample_machine_load

OURS = "Rewind"
THREADS = 16
BATCH = 100
PAGE = 500
STATE = os.urandom(256)
WARM_UP_SHARE = 0.1

Application = Follower[UUID]  # one that can track
Step = Callable[[], int]  # does something once, and returns how many events that were
Module = tuple[dict[str, str], str]  # A module's environment variables, and its description.


def inserting(application: Application, events: int = 1, tracking: Tracking | None = None) -> int:
    """Record the events of a new aggregate."""
    aggregate = uuid4()
    stored = [StoredEvent(aggregate, number, "bench:Happened", STATE) for number in range(1, events + 1)]
    application.recorder.insert_events(stored, tracking=tracking)
    return events


def tracked(application: Application) -> Step:
    """Return a step that records one event with tracking, as a follower does for each notification."""
    ids = count(1)
    return lambda: inserting(application, 1, Tracking("Upstream", next(ids)))


def reading(application: Application) -> Step:
    """Return a step that reads a page of notifications, each of another aggregate, cycling through four pages."""
    pages, turns = 4, count()
    application.recorder.insert_events([StoredEvent(uuid4(), 1, "bench:Happened", STATE) for _ in range(pages * PAGE)])
    return lambda: len(application.recorder.select_notifications(1 + next(turns) % pages * PAGE, PAGE))


def commanding(application: Application) -> Step:
    """Return a step that loads one of many aggregates, changes it and saves it."""
    aggregates, turns = [Aggregate() for _ in range(1000)], count()
    application.save(*aggregates)

    def command() -> int:
        aggregate: Aggregate = application.repository.get(aggregates[next(turns) % len(aggregates)].id)
        aggregate.trigger_event(Aggregate.Event)
        return len(application.save(aggregate))

    return command


LOADS: dict[str, tuple[int, Callable[[Application], Step]]] = {  # threads, and what each repeats
    "`insert_events`, one event": (1, lambda application: lambda: inserting(application)),
    f"`insert_events`, one event, {THREADS} threads": (THREADS, lambda application: lambda: inserting(application)),
    f"`insert_events`, {BATCH} events": (1, lambda application: lambda: inserting(application, BATCH)),
    "`insert_events`, one event with tracking": (1, tracked),
    f"`select_notifications`, {PAGE} at a time": (1, reading),
    f"`save` of a new aggregate, {THREADS} threads": (THREADS, lambda each: lambda: len(each.save(Aggregate()))),
    "`get`, a command, `save`": (1, commanding),
}


def rate(step: Step, threads: int, seconds: float) -> float:
    """Return events a second, until the last thread has ended."""

    def repeat(_: int) -> int:
        events = step()
        while time.monotonic() - began < seconds:
            events += step()
        return events

    began = time.monotonic()
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(repeat, range(threads))) / (time.monotonic() - began)


def measure(env: Mapping[str, str], load: str, seconds: float) -> float:
    """Return the rate of a load on tables, or a context, of its own."""
    threads, prepare = LOADS[load]

    class Measured(Follower[UUID]):
        name = f"bench{uuid4().hex[:12]}"

    if "SQLITE_DBNAME" in env:  # all applications in one file would share their tables
        env = {**env, "SQLITE_DBNAME": f"{env['SQLITE_DBNAME']}.{Measured.name}"}
    with closing(Measured(env)) as application:
        step = prepare(application)
        rate(step, threads, seconds * WARM_UP_SHARE)
        return rate(step, threads, seconds)


def start_rewind(directory: Path, stack: ExitStack) -> Module:
    """Start three nodes."""
    servers = RewindServers()
    stack.callback(servers.stop)
    servers.start(directory)
    env = {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": servers.address()["servers"]}
    return env, f"Rewind {version('rewind-eventstore')}: three nodes with default options; two have fsynced each event."


def start_sqlite(directory: Path, _: ExitStack) -> Module:
    """Configure SQLite with a file."""
    env = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(directory / "events.sqlite")}
    return env, f"SQLite {sqlite3.sqlite_version}: a file with the module's defaults, in WAL mode; one copy."


def start_postgresql(directory: Path, stack: ExitStack) -> Module:
    """Start one server."""
    postgres = program("postgres", BINARIES)
    if postgres is None or find_spec("psycopg_pool") is None:
        raise BenchError("run `apt-get install postgresql-15` and `pip install --group peers`, or give --no-postgresql")
    servers = PostgresqlServers()
    stack.callback(servers.stop)
    servers.start_primary(directory)
    address = servers.address()
    env = {f"POSTGRES_{key.upper()}": str(address[key]) for key in ("host", "port", "user")} | {
        "PERSISTENCE_MODULE": "eventsourcing.postgres",
        "POSTGRES_DBNAME": address["database"],
        "POSTGRES_PASSWORD": "",
        "POSTGRES_POOL_SIZE": str(THREADS),
    }
    return env, (
        f"PostgreSQL {output_of(postgres, '--version').split()[2]}, psycopg {version('psycopg')}: one server with "
        f"default options, {THREADS} connections; one copy. The module locks its table for each write."
    )


def tables_of(found: Mapping[str, list[dict[str, float]]], others: Sequence[str]) -> dict[str, Table]:
    """Return the table of rates and ratios. `found`: for each load and round, the rates by module."""
    rows = [
        [
            load,
            *(cell(each[name] for each in rounds) for name in (OURS, *others)),
            *(cell(each[OURS] / each[name] for each in rounds) for name in others),
        ]
        for load, rounds in found.items()
    ]
    return {"rates": [["events a second", OURS, *others, *(f"divided by {name}" for name in others)], *rows]}


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1, 100), default=3, help="How often each load.")
@click.option("--seconds", type=click.FloatRange(0.01, 60), default=1.0, help="How long each load is.")
@click.option("--no-postgresql", is_flag=True, help="Compare with SQLite alone.")
@OUTPUT
def main(rounds: int, seconds: float, no_postgresql: bool, output: Path | None) -> None:
    """Measure persistence modules of the library eventsourcing, and print the results."""
    others = {"SQLite": start_sqlite} | ({} if no_postgresql else {"PostgreSQL": start_postgresql})
    with exit_on_error("persistence_modules"), ExitStack() as stack:
        notes = [f"eventsourcing {version('eventsourcing')}", f"Before the run: {sample_machine_load([]).summary}"]
        envs = {}
        for name, start in (others | {OURS: start_rewind}).items():
            directory = stack.enter_context(TemporaryDirectory(prefix="rewind-modules-"))
            envs[name], description = start(Path(directory), stack)
            notes.append(description.removesuffix("."))
        found: dict[str, list[dict[str, float]]] = {load: [] for load in LOADS}
        for number in range(rounds):
            say(f"round {number + 1} of {rounds}")
            for load, figures in found.items():
                figures.append({name: measure(envs[name], load, seconds) for name in rotated(list(envs), number)})
        publish("eventsourcing", {"conditions": conditions(*notes), **tables_of(found, list(others))}, found, output)


if __name__ == "__main__":
    main()
