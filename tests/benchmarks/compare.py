"""Measures Rewind beside other stores, and beside another installation of itself, on this machine.

    python tests/benchmarks/compare.py [--stores nats,…] [--workloads command,…] [--baseline PYTHON] [--output PAGE]

In each round every store is started in a temporary directory, measured and stopped, in another order each time. Turns
are short, because the speed of a shared machine drifts, and a ratio is always of two figures of the same round.
"""

import os
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from programs import exit_on_error, rotated, say
from stores.comparison_tables import OURS, PRINTED_ONLY, Results, beside_rewind, draw, tables_of
from stores.nats_servers import NatsServers, SyncingNatsServers
from stores.postgresql_servers import EncryptedPostgresqlServers, PostgresqlServers
from stores.redis_servers import RedisServers
from stores.rewind_servers import BaselineServers, EncryptedRewindServers, RewindServers
from stores.system import Servers
from stores.umadb_servers import UmadbServers
from tables import IMITATION, OUTPUT, conditions, markdown, publish
from workloads import READ_BATCHED, WORKLOADS, Figures, Sizes, measure

from rewind.bench.fleet import BenchError
from rewind.bench.machine import sample_machine_load
from rewind.errors import RewindError
from rewind_cluster.util.extras import require_extra

STORES: dict[str, type[Servers]] = {
    made.name: made
    for made in (
        RewindServers,
        SyncingNatsServers,
        NatsServers,
        UmadbServers,
        PostgresqlServers,
        RedisServers,
        EncryptedRewindServers,
        EncryptedPostgresqlServers,
    )
}
WORKLOAD_NAMES = [workload.name for workload in WORKLOADS]
DIRECTORY_MODE = 0o711  # so that servers that run as another user can reach their directory below it


def _names(known: Collection[str], _context: click.Context, _parameter: click.Parameter, value: str) -> list[str]:
    names = [name.strip() for name in value.split(",")]
    if unknown := [name for name in names if name not in known]:
        raise click.BadParameter(f"{', '.join(map(repr, unknown))}: there are {', '.join(known)}")
    return names


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1, 100), default=3, help="How often each store is measured.")
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=1.0, help="How long each workload runs.")
@click.option("--warm-up", type=click.FloatRange(0, 600), default=0.15, help="Seconds of a light load before each.")
@click.option("--events", type=click.IntRange(1), default=30_000, help="How many events are read back.")
@click.option("--event-bytes", type=click.IntRange(1, 1 << 20), default=256, help="Bytes of each event.")
@click.option("--stores", callback=partial(_names, STORES), default=",".join(STORES), metavar="NAME,…")
@click.option(
    "--workloads", callback=partial(_names, WORKLOAD_NAMES), default=",".join(WORKLOAD_NAMES), metavar="NAME,…"
)
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    metavar="PYTHON",
    help="The interpreter of another installation of Rewind, whose nodes and clients are measured too.",
)
@OUTPUT
def main(
    rounds: int,
    seconds: float,
    warm_up: float,
    events: int,
    event_bytes: int,
    stores: list[str],
    workloads: list[str],
    baseline: Path | None,
    output: Path | None,
) -> None:
    """Measure Rewind beside other stores. Those that are not installed are named and left out."""
    makers: dict[str, Callable[[], Servers]] = {OURS: RewindServers}
    if baseline is not None:
        makers[BaselineServers.name] = partial(BaselineServers, str(baseline.absolute()))
    makers |= {name: STORES[name] for name in stores}
    with exit_on_error("compare"):
        if output is not None:
            require_extra("the chart of --output", "bench", "matplotlib")
        load = sample_machine_load([])
        say(f"machine: {load}")
        results = compare(Sizes(seconds, warm_up, events, event_bytes), rounds, makers, workloads)
        sizes = f"{rounds} rounds, {seconds:g} s a workload, events of {event_bytes} bytes, {events:,} of them read"
        measured = conditions(sizes, load=load)
        shown = results if output is None else results.without(BaselineServers.name)  # A page shows one version.
        for name in PRINTED_ONLY:
            click.echo(f"{markdown(tables_of(results)[name])}\n")
        tables = {name: table for name, table in tables_of(shown).items() if name not in PRINTED_ONLY}
        if is_imitated := IMITATION in os.environ:
            tables = {"results": beside_rewind(shown)}
        publish("compare", {**tables, "conditions": measured}, results.rounds, output)
        if output is not None and not is_imitated:
            draw(shown, output.with_suffix(".svg"))
        if failed := [name for name in results.versions if name in results.left_out]:
            raise BenchError(f"the results lack {', '.join(failed)}; the last table says what failed")


def compare(
    sizes: Sizes, rounds: int, makers: Mapping[str, Callable[[], Servers]], workloads: Collection[str]
) -> Results:
    """Measure all stores that are installed, round by round. One that fails is left out, with the reason."""
    stores = {name: make() for name, make in makers.items()}
    left_out = {name: f"not installed; {why}" for name, store in stores.items() if (why := store.missing())}
    found: dict[str, list[Figures]] = {name: [] for name in stores if name not in left_out}
    versions = {name: stores[name].versions() for name in found}
    for number in range(rounds):
        for name in rotated(list(found), number):
            say(f"round {number + 1} of {rounds}: {stores[name].facts.title}")
            try:
                found[name].append(measure_round(makers[name], sizes, workloads))
            except RewindError as error:
                if name == OURS:
                    raise
                left_out[name] = f"failed in round {number + 1}: {error}"
                del found[name]
                say(f"  {left_out[name]}")
    return Results({name: store.facts for name, store in stores.items()}, versions, found, left_out)


def measure_round(make: Callable[[], Servers], sizes: Sizes, workloads: Collection[str]) -> Figures:
    """Measure a store. Both reads begin at its first event, so the second gets new servers."""
    apart = {READ_BATCHED.name}.intersection(workloads)
    found: Figures = {}
    for names in filter(None, (set(workloads) - apart, apart)):
        found |= measure_once(make(), sizes, names)
    return found


def measure_once(servers: Servers, sizes: Sizes, workloads: Collection[str]) -> Figures:
    """Start a store in a directory of its own, measure it, and leave nothing behind."""
    with ExitStack() as stack:
        top = Path(stack.enter_context(TemporaryDirectory(prefix="rewind-compare-", ignore_cleanup_errors=True)))
        top.chmod(DIRECTORY_MODE)
        directory = top / servers.name
        directory.mkdir()
        stack.callback(servers.stop)
        servers.start(directory)
        return measure(servers, sizes, workloads)


if __name__ == "__main__":
    main()
