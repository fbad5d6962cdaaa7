"""Inject seeded faults into real nodes, and print the results.

    tox -e chaos -- --seconds 600 --seed 1 --report chaos.json      runs of five minutes each, seed after seed
    tox -e chaos -- --each                                          one short run with every kind of fault
    tox -e chaos -- --seed 7 --runs 1 --kind "power cut of all"     faults of one kind, or several
    tox -e chaos -- --with-version OTHER/.venv/bin/rewind-node      nodes alternate with another version
    tox -e chaos -- --soak --seconds 3600                           one whole deployment for an hour

Needs root for namespaces and mounts; without them it leaves out the faults that need them, and says so. Exits with 1
if anything was found, or if a fault aimed at a replica copy never hit one. The logs of a failed run are kept in a
directory that the output names.
"""

import logging
import shutil
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import msgspec
from chaos import report
from chaos.faults.kinds import Capability
from chaos.machines import PAUSE_MS, NotServingError, Scratch, Shape, missing_capabilities
from chaos.plan import ALL_KINDS, available, draw, draw_each, rolling_upgrade, scripted
from chaos.plants import PLANTS
from chaos.run import play
from chaos.shims import SLOW_SYNC_MS
from chaos.soak.run import SECONDS_MIN, run_soak
from chaos.verdict import Verdict
from click.core import ParameterSource

from rewind_cluster.util.signals import interrupt_on_termination

RUN_S = 300.0  # of faults: some sixty, and a hundred thousand calls; the verdict takes another minute
LARGER_EVERY = 5
SERVES_S = 5.0
ZONES = "abc"  # at even seeds
SLOW_SEEDS = (1, 2)  # modulo 4, so that slow disks come with and without zones
HUGE = (".img", ".mdb", ".clock", ".so", ".entries")


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))  # commands stay on their lines
@click.option("--seconds", type=float, default=RUN_S, show_default=True, help="Start new runs for this long.")
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first run; counts up.")
@click.option("--runs", type=click.IntRange(min=1), help="Maximum number of runs.")
@click.option("--run-seconds", type=float, default=RUN_S, show_default=True, help="How long faults go on in a run.")
@click.option("--each", is_flag=True, help="One run with one short fault of each kind.")
@click.option("--soak", is_flag=True, help="One run of a whole deployment. Takes --seconds, --seed, --report, --keep.")
@click.option("--kind", "wanted", multiple=True, metavar="KIND", help="Faults of this kind only; repeatable.")
@click.option("--nodes", type=click.Choice(["3", "5"]), help="Nodes of a cluster. [default: 3; 5 at each fifth seed]")
@click.option("--deletions/--no-deletions", default=True, help="Also delete and back up. [default: unless mixed]")
@click.option("--pause-ms", type=click.IntRange(min=1), default=PAUSE_MS, help="A worker's mean pause between calls.")
@click.option(
    "--with-version",
    "another",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path),
    metavar="REWIND-NODE",
    help="Run this program of another version at every second start of a node.",
)
@click.option("--rolling", is_flag=True, help="One run that begins with that version: upgrade, roll back, upgrade.")
@click.option(
    "--with-clients",
    "clients_of",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    metavar="CHECKOUT",
    help="Run half of the clients from this checkout of another version.",
)
@click.option("--plant", type=click.Choice(list(PLANTS)), help="Plant this bug, and do the run that should find it.")
@click.option("--course-of", type=click.Choice(list(PLANTS)), help="Do that run without the bug.")
@click.option("--report", "report_file", type=click.Path(path_type=Path), help="Write the report to this JSON file.")
@click.option("--keep", type=click.Path(path_type=Path), help="Keep the logs of all runs in this directory.")
@click.option("--list", "listing", is_flag=True, help="List the fault kinds and planted bugs, and exit.")
def main(
    seconds: float,
    seed: int,
    runs: int | None,
    run_seconds: float,
    each: bool,
    soak: bool,
    wanted: tuple[str, ...],
    nodes: str | None,
    deletions: bool,
    pause_ms: int,
    another: Path | None,
    rolling: bool,
    clients_of: Path | None,
    plant: str | None,
    course_of: str | None,
    report_file: Path | None,
    keep: Path | None,
    listing: bool,
) -> None:
    """Do what the options ask for."""
    if listing:
        _list()
        return
    if soak:
        sys.exit(_soak(seed, seconds, report_file, keep))
    _check(wanted, rolling, another)
    with interrupt_on_termination(), Scratch(Path(tempfile.gettempdir())) as scratch:
        missing = _missing(scratch, another)
        kinds = [kind for kind in available(ALL_KINDS, missing) if not wanted or kind.name in wanted]
        done: list[dict[str, Any]] = []
        until_s = time.monotonic() + seconds
        bug = PLANTS.get(plant or course_of or "")
        if bug is not None:
            seed, deletions = bug.seed, bug.needs_deletions
        while not done or (not (each or bug or rolling) and time.monotonic() < until_s and len(done) != runs):
            if bug is not None:
                faults = scripted(seed, bug.course)
            elif rolling:
                faults = rolling_upgrade(seed)
            else:
                faults = draw_each(seed, kinds) if each else draw(seed, run_seconds, kinds)
            place = scratch / f"seed-{seed}"
            size = int(nodes or (5 if seed % LARGER_EVERY == 0 else 3))
            spares = int(any(fault.kind.needs is Capability.MOVES for fault in faults))
            zones = "" if seed % 2 else ZONES
            shape = Shape(size, spares, another=another, rolling=rolling, clients_of=clients_of, zones=zones)
            sync_ms = bug.sync_ms if bug else SLOW_SYNC_MS * (seed % 4 in SLOW_SEEDS)
            deletes = deletions and not (another or clients_of)
            shape = replace(shape, pause_ms=pause_ms, deletions=deletes, serves_s=SERVES_S, sync_ms=sync_ms)
            done.append(_run(seed, faults, shape, place, missing, plant or "", keep))
            if report_file is not None:
                report.write(report_file, done, missing)
            seed += 1
        told = report.summary(done, missing)
        for line in report.table(told):
            click.echo(line)
    sys.exit(1 if told["findings"] or told["never_struck"] else 0)


def _check(wanted: tuple[str, ...], rolling: bool, another: Path | None) -> None:
    if unknown := set(wanted) - {kind.name for kind in ALL_KINDS}:
        raise click.UsageError(f"there is no fault {min(unknown)!r}; --list shows all kinds")
    if rolling and another is None:
        raise click.UsageError("--rolling needs --with-version")


def _missing(scratch: Path, another: Path | None) -> dict[Capability, str]:
    missing = missing_capabilities(scratch)
    if another is not None:
        missing[Capability.MOVES] = "nodes of another version may not support it"
    for means, why in missing.items():
        click.echo(f"not available here: {means}: {why}", err=True)
    return missing


def _soak(seed: int, seconds: float, report_file: Path | None, keep: Path | None) -> int:
    """Run the soak, print its results, and return the exit code."""
    context = click.get_current_context()
    given = {name for name in context.params if context.get_parameter_source(name) is not ParameterSource.DEFAULT}
    if given - {"soak", "seed", "seconds", "report_file", "keep"} or seconds < SECONDS_MIN:
        raise click.UsageError(f"--soak takes only --seed, --report, --keep, and --seconds of {SECONDS_MIN} or more")
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"soak-seed-{seed}-", dir=keep)).absolute()
    click.echo(f"data and logs: {directory}", err=True)
    logging.basicConfig(filename=directory / "harness.log")
    with interrupt_on_termination():
        outcome = run_soak(seed, seconds, directory, lambda text: click.echo(text, err=True))
    click.echo("\n".join(outcome.lines()))
    if report_file is not None:
        report_file.write_bytes(msgspec.json.format(msgspec.json.encode(outcome)))
    if not outcome.findings and keep is None:
        shutil.rmtree(directory)
    return 1 if outcome.findings else 0


def _list() -> None:
    for kind in ALL_KINDS:
        click.echo(f"{kind.name} ({kind.area}{f', needs {kind.needs}' if kind.needs else ''})")
    for bug in PLANTS.values():
        plant = bug.plant
        click.echo(f"bug: {plant.name}: {plant.what}; {plant.why} (promise {plant.promise})")


def _run(
    seed: int,
    faults: list[Any],
    shape: Shape,
    directory: Path,
    missing: dict[Capability, str],
    bug: str,
    keep: Path | None,
) -> dict[str, Any]:
    """Execute one plan, log its steps, and return its part of the report."""
    begun_s = time.monotonic()
    click.echo(f"seed {seed}: {len(faults)} faults", err=True)
    verdict = Verdict()
    try:
        verdict, _ = play(seed, faults, shape, directory, missing, lambda text: click.echo(text, err=True), bug)
    except NotServingError as error:
        verdict.found("cluster does not come up", str(error))
    took_s = time.monotonic() - begun_s
    for finding in verdict.findings:
        click.echo(f"FOUND {finding.kind}: {finding.text}", err=True)
    if verdict.findings or keep is not None:
        kept = Path(tempfile.mkdtemp(prefix=f"chaos-seed-{seed}-")) if keep is None else keep / f"seed-{seed}"
        shutil.copytree(directory, kept, ignore=_huge, dirs_exist_ok=True)
        click.echo(f"logs of nodes and clients: {kept}", err=True)
    shutil.rmtree(directory, ignore_errors=True)
    rows = report.rows_of(faults, verdict.told, verdict.findings, shape.partitions)
    return report.run_as_json(seed, faults, verdict, rows, took_s)


def _huge(_: str, names: list[str]) -> list[str]:
    return [name for name in names if name.endswith(HUGE)]


if __name__ == "__main__":
    main()
