"""The work of `rewind backup`: it drives `rewind.backup` in real time, and prints results, warnings and progress.

A *chain* is a full backup with its increments, and a *recovery point* is a time up to which it has all events. The
backup logic is written as generators (`BackupSteps`), which `drive` runs to their end.
"""

import shlex
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import click
from rich.live import Live
from rich.text import Text

from rewind.backup.ancestors import DeletedDataKeptError
from rewind.backup.audit import Audit
from rewind.backup.purging import Purge
from rewind.backup.run import Backup, RecoveryPoint
from rewind.backup.run import Policy as Policy  # noqa: PLC0414 - the commands must not import the extra by themselves
from rewind.backup.runtime import Progress, drive
from rewind.backup.source import Source
from rewind.backup.summary import Summary, summarize
from rewind.backup.threaded import ThreadedRuntime
from rewind.backup.verification import Verdict, list_chains
from rewind.blocking.store import Store
from rewind.cli.deletions import limit_of, wait_until_gone
from rewind.cli.options import Options, print_json
from rewind.cli.output import format_time, result_console, text_table
from rewind.cli.terminal import EscapingConsole
from rewind.errors import RewindError
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.errors import (
    BackupError,
    NewerFormatError,
    ReadsRefusedError,
    UnreadableFileError,
    UnreadableFolderError,
)
from rewind_cluster.backups.keys import BackupKey, read_backup_keys
from rewind_cluster.backups.repository import Repository
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.protocol.client_messages import BackupProblem
from rewind_cluster.util.formatting import format_bytes, shown_time
from rewind_cluster.util.interruptible import call_interruptibly
from rewind_cluster.util.signals import handling
from rewind_cluster.util.terminal import escape_text

TERMINAL_PROGRESS_S = 0.5
LOG_PROGRESS_S = 10.0  # Progress lines are this far apart when stderr is not a terminal.
EXIT_DAMAGED = 1
COLUMNS = ("CLUSTER", "CHAIN", "UNTIL", "EVENTS", "FILES", "SIZE", "KEY", "STATE")


class Printer:
    """The output of a run or a verification. Progress is one live line on a terminal, and else a line at intervals."""

    def __init__(self, options: Options) -> None:
        self._as_json = options.as_json
        self._console = EscapingConsole(stderr=True)
        self._live: Live | None = None
        self._warnings: set[str] = set()
        self._began_s = self._shown_s = time.monotonic()

    def begin(self) -> None:
        """Start to time a run."""
        self._warnings.clear()
        self._began_s = self._shown_s = time.monotonic()

    def recovery_point(self, point: RecoveryPoint) -> None:
        """Print a recovery point."""
        self.close()
        seconds = round(time.monotonic() - self._began_s, 3)
        if self._as_json:
            print_json(_point_fields(point) | {"seconds": seconds})
            return
        click.echo(
            f"{'full backup' if point.is_full else 'increment'} until {shown_time(point.until_us)}: "
            f"{point.events:,} events, {format_bytes(point.stored_bytes)} stored in {seconds:.1f} s"
        )
        for chain in point.pruned:
            click.echo(f"pruned chain {chain}")

    def verdict(self, verdict: Verdict) -> None:
        """Print the result of a chain's verification."""
        self.close()
        chain, until = verdict.chain, _time(verdict.until_us)
        for refusal in verdict.refusals:
            self.warn(refusal)
        if self._as_json:
            problems = [{"file": problem.path, "text": problem.text} for problem in verdict.problems]
            fields = {"cluster_id": chain.cluster_id, "chain": chain.name, "ok": not problems, "until": until}
            refusals = {"refusals": verdict.refusals} if verdict.refusals else {}
            print_json({**fields, "events": verdict.events, "problems": problems, **refusals})
            return
        for problem in verdict.problems:
            click.echo(escape_text(str(problem)))
        extent = f"restorable until {until}, {verdict.events:,} events" if until else "no recovery point"
        click.echo(f"{chain.cluster_id}/{chain.name}: {'damaged' if verdict.problems else 'ok'}, {extent}")

    def warn(self, text: str) -> None:
        """Print a warning, unless this run has printed it."""
        if text not in self._warnings:
            self._warnings.add(text)
            self.error(f"warning: {text}")

    def error(self, text: str) -> None:
        """Print an error that does not end the command."""
        self.close()
        click.echo(f"rewind: {escape_text(text)}", err=True)

    def progress(self, progress: Progress) -> None:
        """Show progress, unless some was shown recently."""
        is_terminal = self._console.is_terminal
        if time.monotonic() - self._shown_s < (TERMINAL_PROGRESS_S if is_terminal else LOG_PROGRESS_S):
            return
        self._shown_s = time.monotonic()
        line = f"{progress.action}: {100 * progress.done // max(progress.total, 1)} %, {format_bytes(progress.size)}"
        if not is_terminal:
            click.echo(line, err=True)
            return
        if self._live is None:
            self._live = Live(console=self._console, auto_refresh=False, transient=True)
            self._live.start()
        self._live.update(Text(line), refresh=True)

    def close(self) -> None:
        """Remove the live progress line."""
        if self._live is not None:
            self._live.stop()
            self._live = None


def _point_fields(point: RecoveryPoint) -> dict[str, Any]:
    return {
        "cluster_id": point.cluster_id,
        "chain": point.chain,
        "until": shown_time(point.until_us),
        "full": point.is_full,
        "events": point.events,
        "bytes": point.entry_bytes,
        "stored_bytes": point.stored_bytes,
        "pruned": point.pruned,
    }


def _time(time_us: int | None) -> str | None:
    return shown_time(time_us) if time_us else None


# ── run ──────────────────────────────────────────────────────────────────────────────────────────────────────────────


class _BackupStore(Store):
    """A store without a context, whose connections a backup uses."""

    @contextmanager
    def source(self) -> Iterator[tuple[ThreadedRuntime, Source]]:
        """Yield a runtime, and this store's cluster as the source of a backup."""
        with closing(ThreadedRuntime(self._engine)) as runtime:
            yield runtime, Source(runtime, self._engine.core, self._target.timeout_us)


@contextmanager
def _connected(options: Options, printer: Printer) -> Iterator[tuple[ThreadedRuntime, Source]]:
    with _BackupStore(options.target) as store, store.source() as connection, closing(printer):
        yield connection


def run_once(options: Options, repository: Repository, policy: Policy, *, full: bool) -> None:
    """Back up once, up to a new recovery point. Replacing all chains is checked like a purge."""
    if full and policy.keep_us == 0:
        _purge(options, repository, policy, (), tolerates_unrelated=True)
        return
    printer = Printer(options)
    with _connected(options, printer) as (runtime, source):
        drive(Backup(runtime, source, repository, policy, printer).run(full=full))


class _Terminated(BaseException):
    """SIGTERM has arrived. A run may stop at any moment, so nothing needs to be finished."""


@contextmanager
def _until_terminated() -> Iterator[None]:
    """End the block at SIGTERM. A second one does not interrupt its cleanup."""
    is_terminated = False

    def terminate(*_: object) -> None:
        nonlocal is_terminated
        if not is_terminated:
            is_terminated = True
            raise _Terminated

    with suppress(_Terminated), handling(terminate, "SIGTERM"):
        yield


def run_repeatedly(
    options: Options, repository: Repository, policy: Policy, every_us: int, *, full: bool, key_file: Path | None
) -> None:
    """Back up at each interval until SIGTERM. `full` applies until the first run has succeeded."""
    printer, started_chain = Printer(options), ""
    backup: Backup | None = None
    with _until_terminated(), ExitStack() as connection:
        while True:
            next_s = time.monotonic() + every_us / 1e6
            printer.begin()
            if (keys := _current_keys(key_file, policy.keys, printer)) != policy.keys:
                policy, backup = replace(policy, keys=keys), None
            try:
                if backup is None:
                    connection.close()
                    runtime, source = connection.enter_context(_connected(options, printer))
                    backup = Backup(runtime, source, repository, policy, printer)
                drive(backup.run(full=full, resume=started_chain))
                full = False
            except DeletedDataKeptError as error:  # The backup itself has succeeded.
                printer.error(str(error))
                full = False
            except (BackupError, RewindError) as error:
                printer.error(str(error))
                started_chain = (backup and backup.started_chain) or started_chain
                backup = None  # The next run connects again, because the addresses may lead to a restored cluster.
                connection.close()
            _sleep_until(next_s)


def _current_keys(path: Path | None, previous: Sequence[BackupKey], printer: Printer) -> Sequence[BackupKey]:
    """Read the key file again. One that is missing or half copied must not stop the backups."""
    try:
        return read_backup_keys(path) if path else previous
    except InvalidArgumentError as error:
        printer.warn(f"{error}; the secrets that it had before are used")
        return previous


def _sleep_until(time_s: float) -> None:
    sys.stdout.flush()
    time.sleep(max(0.0, time_s - time.monotonic()))


# ── purge ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def purge(
    options: Options, repository: Repository, keys: Sequence[BackupKey], before: datetime | None, ignored: Sequence[str]
) -> None:
    """Wait until deleted data is gone from the nodes, and then remove it from a repository."""
    drive(list_chains(ThreadedRuntime(), repository, ""))  # A wrong URL should fail before a long wait.
    with options.cluster() as store:
        found = store.deletions()
        if before is not None and before > found.as_of:
            raise click.UsageError(f"--before is in the future: the cluster's time is {format_time(found.as_of)}")
        if found.gone_before < (limit := limit_of(before, found)):
            click.echo(
                "The nodes still have deleted data. To shorten the wait, lower the setting defrag-every.", err=True
            )
            wait_until_gone(store, found, limit)
    gone_before_us = _purge(options, repository, Policy(keys, keep_us=0), ignored, tolerates_unrelated=False)
    if not options.as_json:
        place = repository.url + (f", except perhaps from {', '.join(ignored)}" if ignored else "")
        click.echo(escape_text(f"All that was deleted before {shown_time(gone_before_us)} is gone from {place}."))


def _purge(
    options: Options, repository: Repository, policy: Policy, ignored: Sequence[str], *, tolerates_unrelated: bool
) -> int:
    """Replace all chains. Return the time before which deleted data is gone, or name its remains and raise."""
    printer = Printer(options)
    with _connected(options, printer) as (runtime, source):
        work = Purge(runtime, source, repository, ignored)
        backup = Backup(runtime, source, repository, policy, printer)
        is_gone = drive(work.run(backup, tolerates_unrelated=tolerates_unrelated))
    for path, text, _ in work.remains:
        (printer.warn if is_gone else printer.error)(f"{path} {text}, and may hold deleted data")
    if not is_gone:
        raise BackupError(
            f"the new backup is complete, but deleted data may be left in {repository.url}, in what is named above: "
            'see "Deleted data" in the manual; `rewind backup purge --ignore` skips what you know to be unrelated'
        )
    return work.gone_before_us


# ── list ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def show_chains(options: Options, repository: Repository) -> None:
    """Print a repository's chains, oldest first."""
    printer = Printer(options)
    unreadable: list[UnreadableFolderError] = []
    chains = drive(list_chains(ThreadedRuntime(), repository, "", unreadable.append))
    summaries = [_summary_to_list(repository, chain) for chain in chains if chain.sizes]
    if unreadable and not summaries:
        raise unreadable[0]
    for error in (*unreadable, *(summary.error for summary in summaries if summary.error)):
        printer.warn(str(error))
    if options.as_json:
        for summary in summaries:
            print_json(_chain_fields(summary))
    elif summaries:
        rows = map(_chain_cells, summaries)
        result_console().print(text_table(COLUMNS, rows, right=("EVENTS", "FILES", "SIZE")))
        for line in _restore_lines(repository.url, summaries):
            click.echo(escape_text(line))
        if len({summary.chain.cluster_id for summary in summaries}) > 1:
            call_interruptibly(lambda: _warn_of_descendants(repository, "", printer.warn))
    if not summaries:
        click.echo(escape_text(f"There is no backup in {repository.url}."), err=True)


def _summary_to_list(repository: Repository, chain: Chain) -> Summary:
    """Return a chain's summary, or only what its listing shows if the service returns no file."""
    try:
        return call_interruptibly(lambda: summarize(repository, chain))
    except ReadsRefusedError as error:
        return Summary(chain, None, ok=False, error=error)


def _chain_fields(summary: Summary) -> dict[str, Any]:
    chain, header = summary.chain, summary.header
    return {
        "cluster_id": chain.cluster_id,
        "source_cluster": header and header.source_cluster,
        "chain": chain.name,
        "partitions": header and header.partitions,
        "since": _time(header.since_us) if header else None,
        "until": _time(chain.until_us),
        "events": header and header.events,
        "files": len(chain.sizes),
        "stored_bytes": chain.stored_bytes,
        "key_id": header and header.key_id,
        "ok": summary.ok,
        "gone_before": _time(header.gone_before_us) if header else None,
    }


def _chain_cells(summary: Summary) -> Sequence[str]:
    chain, header = summary.chain, summary.header
    is_unreadable = isinstance(summary.error, NewerFormatError | ReadsRefusedError | UnreadableFileError)
    fault = "unreadable" if is_unreadable else "damaged"
    return (
        chain.cluster_id,
        chain.name,
        _time(chain.until_us) or "-",
        f"{header.events:,}" if header else "?",
        f"{len(chain.sizes):,}",
        format_bytes(chain.stored_bytes),
        (header.key_id or "none") if header else "?",
        ("ok" if chain.until_us else "unfinished") if summary.ok else fault,
    )


def _restore_lines(url: str, summaries: Sequence[Summary]) -> Iterator[str]:
    """Yield the command that restores each cluster to its newest recovery point."""
    complete = sorted((each for each in summaries if each.chain.until_us), key=lambda each: each.chain.until_us or 0)
    newest_by_cluster = {each.chain.cluster_id: each for each in complete}
    for cluster_id, (chain, header, ok, error) in newest_by_cluster.items():
        origin = f", which descends from {header.source_cluster}" if header and header.source_cluster else ""
        key = " --backup-key backup.key" if header and header.key_id else ""
        yield ""
        yield f"To restore cluster {cluster_id}{origin}, run on each seed:"
        yield (
            f"  rewind-node restore {shlex.quote(url)} --cluster {cluster_id} --until {_time(chain.until_us)}{key} "
            "--data-dir /var/lib/rewind"
        )
        if not ok and not isinstance(error, ReadsRefusedError):
            yield "Its newest chain is damaged: `rewind backup verify` shows the last time that can be restored."


# ── verify ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def verify_chains(
    options: Options,
    repository: Repository,
    cluster_id: str,
    keys: Sequence[BackupKey],
    *,
    until_us: int | None,
    latest: bool,
) -> int:
    """Verify the chains of one cluster, or of all with "", or only what a restore would use. Return the exit code."""
    with closing(ThreadedRuntime()) as runtime, closing(Printer(options)) as printer:
        audit = Audit(runtime, repository, cluster_id, keys, printer)
        try:
            passed = drive(audit.verify_restore(until_us) if latest or until_us else audit.verify_all())
        except BackupError:
            _report_problems(options, audit.problems, printer)
            raise
        _report_problems(options, audit.problems, printer)
        if passed:
            call_interruptibly(lambda: _warn_of_descendants(repository, cluster_id, printer.warn))
    return 0 if passed else EXIT_DAMAGED


def _report_problems(options: Options, problems: Mapping[str, BackupProblem], printer: Printer) -> None:
    """Tell the cluster if its own backup cannot be restored. The verification's result does not depend on that."""
    if not problems:
        return
    with suppress(RewindError), _connected(options, printer) as (_, source):
        problem = problems.get(drive(source.connect())) or problems.get("")
        if problem is None or drive(source.report_problem(problem)):
            return
    printer.warn("no node could be told of this, so there is no alert: that needs the servers and credentials of a run")


def _warn_of_descendants(repository: Repository, cluster_id: str, warn: Callable[[str], None]) -> None:
    """Warn if a restore would refuse this cluster's backup, or with "" any cluster's, although it is intact."""
    try:
        clusters = Clusters(repository)
    except BackupError as error:  # The credentials may cover only one cluster's folder.
        warn(f"cannot check whether another cluster has replaced this one: {error}")
        return
    for each in [cluster_id] if cluster_id else clusters.newest_us:
        if descendant := clusters.newer_descendant(each, 0, warn if cluster_id else lambda _: None):
            warn(f"{descendant}: a restore of cluster {each} is refused without --force")
