"""The work of `rewind backup`: it drives `rewind.backup` in real time, and prints results, warnings and progress.

A *chain* is a full backup with its increments, and a *recovery point* is a time up to which it has all events. The
backup logic is written as generators (`Steps`), which `drive` runs to their end.
"""

import shlex
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, NoReturn

import click
from rich.live import Live
from rich.text import Text

from rewind.backup.run import Backup, RecoveryPoint
from rewind.backup.run import Policy as Policy  # noqa: PLC0414 - the commands must not import the extra by themselves
from rewind.backup.runtime import Progress, Steps, drive
from rewind.backup.source import Source
from rewind.backup.summary import Summary, summarize
from rewind.backup.threaded import ThreadedRuntime
from rewind.backup.verification import Verdict, Verifier, list_chains
from rewind.blocking.store import Store
from rewind.cli.options import Options, print_json
from rewind.cli.output import result_console, text_table
from rewind.cli.terminal import EscapingConsole
from rewind.errors import RewindError
from rewind_cluster.backups.errors import BackupError, NewerFormatError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.repository import Repository
from rewind_cluster.util.formatting import format_bytes, shown_time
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
        self._began_s = self._shown_s = time.monotonic()

    def begin(self) -> None:
        """Start to time a run."""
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
            f"{point.events:,} events, {_size(point.stored_bytes)} stored in {seconds:.1f} s"
        )
        for chain in point.pruned:
            click.echo(f"pruned chain {chain}")

    def warn(self, text: str) -> None:
        """Print a warning."""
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
        line = f"{progress.action}: {100 * progress.done // max(progress.total, 1)} %, {_size(progress.size)}"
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


def _size(count: int) -> str:
    return f"{-(-count // 1000)} kB" if count < 999_000 else format_bytes(count)  # noqa: PLR2004 - three digits


def _time(time_us: int | None) -> str | None:
    return shown_time(time_us) if time_us else None


# ── run ──────────────────────────────────────────────────────────────────────────────────────────────────────────────


class _BackupStore(Store):
    """A store without a context, whose connections a backup uses."""

    @contextmanager
    def backup(self, repository: Repository, policy: Policy, printer: Printer) -> Iterator[Backup]:
        """Yield a backup of this store's cluster."""
        with closing(ThreadedRuntime(self._engine)) as runtime, closing(printer):
            source = Source(runtime, self._engine.core, self._target.timeout_us)
            yield Backup(runtime, source, repository, policy, printer)


def run_once(options: Options, repository: Repository, policy: Policy, *, full: bool) -> None:
    """Back up once, up to a new recovery point."""
    with _BackupStore(options.target) as store, store.backup(repository, policy, Printer(options)) as backup:
        drive(backup.run(full=full))


class _Terminated(BaseException):
    """SIGTERM has arrived. A run may stop at any moment, so nothing needs to be finished."""


def _terminate(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A second one must not interrupt the cleanup.
    raise _Terminated


def run_repeatedly(options: Options, repository: Repository, policy: Policy, every_us: int, *, full: bool) -> None:
    """Back up at each interval until SIGTERM. `full` applies until the first run has succeeded."""
    printer = Printer(options)
    previous_handler = signal.signal(signal.SIGTERM, _terminate)
    try:
        with suppress(_Terminated):
            while True:
                next_s = time.monotonic() + every_us / 1e6
                # The inner loop reuses one connection. After an error the outer loop connects again, because the
                # addresses may lead to a restored cluster by then.
                try:
                    with _BackupStore(options.target) as store, store.backup(repository, policy, printer) as backup:
                        while True:
                            next_s = time.monotonic() + every_us / 1e6
                            printer.begin()
                            drive(backup.run(full=full))
                            full = False
                            _sleep_until(next_s)
                except (BackupError, RewindError) as error:
                    printer.error(str(error))
                _sleep_until(next_s)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _sleep_until(time_s: float) -> None:
    sys.stdout.flush()
    time.sleep(max(0.0, time_s - time.monotonic()))


# ── list ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def show_chains(options: Options, repository: Repository) -> None:
    """Print a repository's chains, oldest first."""
    chains = drive(list_chains(ThreadedRuntime(), repository, ""))
    summaries = [summarize(repository, chain) for chain in chains if chain.sizes]
    if options.as_json:
        for summary in summaries:
            print_json(_chain_fields(summary))
    elif summaries:
        rows = map(_chain_cells, summaries)
        result_console().print(text_table(COLUMNS, rows, right=("EVENTS", "FILES", "SIZE")))
        for line in _restore_lines(repository.url, summaries):
            click.echo(escape_text(line))
    if not summaries:
        click.echo(escape_text(f"There is no backup in {repository.url}."), err=True)


def _chain_fields(summary: Summary) -> dict[str, Any]:
    chain, header = summary.chain, summary.header
    return {
        "cluster_id": chain.cluster_id,
        "source_cluster": header and header.source_cluster,
        "chain": chain.name,
        "partitions": header and header.partitions,
        "since": _time(header.since_us or None) if header else None,
        "until": _time(chain.until_us),
        "events": header and header.events,
        "files": len(chain.sizes),
        "stored_bytes": chain.stored_bytes,
        "key_id": header and header.key_id,
        "ok": summary.ok,
        "gone_before": _time(header.gone_before_us or None) if header else None,
    }


def _chain_cells(summary: Summary) -> Sequence[str]:
    chain, header = summary.chain, summary.header
    return (
        chain.cluster_id,
        chain.name,
        _time(chain.until_us) or "-",
        f"{header.events:,}" if header else "?",
        f"{len(chain.sizes):,}",
        _size(chain.stored_bytes),
        (header.key_id or "none") if header else "?",
        ("ok" if chain.until_us else "unfinished") if summary.ok else "damaged",
    )


def _restore_lines(url: str, summaries: Sequence[Summary]) -> Iterator[str]:
    """Yield the command that restores each cluster to its newest recovery point."""
    complete = sorted((each for each in summaries if each.chain.until_us), key=lambda each: each.chain.until_us or 0)
    newest_by_cluster = {each.chain.cluster_id: each for each in complete}
    for cluster_id, (chain, header, ok) in newest_by_cluster.items():
        origin = f", which descends from {header.source_cluster}" if header and header.source_cluster else ""
        key = " --backup-key backup.key" if header and header.key_id else ""
        yield ""
        yield f"To restore cluster {cluster_id}{origin}, run on each seed:"
        yield (
            f"  rewind-node restore {shlex.quote(url)} --cluster {cluster_id} --until {_time(chain.until_us)}{key} "
            "--data-dir /var/lib/rewind"
        )
        if not ok:
            yield "Its newest chain is damaged: `rewind backup verify` shows the last time that can be restored."


# ── verify ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def verify_chains(options: Options, repository: Repository, cluster_id: str, keys: Sequence[BackupKey]) -> int:
    """Verify the chains of one cluster, or of all with "". Return the exit code."""
    printer, failed, has_recovery_point = Printer(options), False, False

    def show_progress(progress: Progress) -> Steps[None]:
        printer.progress(progress)
        yield from ()  # This makes it a generator, which the verifier expects.

    with closing(ThreadedRuntime()) as runtime, closing(printer):
        verifier = Verifier(runtime, repository, keys, printer.warn)
        for chain in drive(list_chains(runtime, repository, cluster_id)):
            try:
                verdict = drive(verifier.verify(chain, show_progress))
            except (NewerFormatError, WrongKeyError) as error:  # Other chains may have another key or format.
                printer.error(str(error))
                failed = True
                continue
            if verdict is not None and (chain.sizes or verdict.problems):
                printer.close()
                _print_verdict(options, verdict)
                failed |= bool(verdict.problems)
                has_recovery_point |= verdict.until_us is not None
    if not failed and not has_recovery_point:
        whose = f" of cluster {cluster_id}" if cluster_id else ""
        raise BackupError(f"there is no complete backup{whose} in {repository.url}")
    return EXIT_DAMAGED if failed else 0


def _print_verdict(options: Options, verdict: Verdict) -> None:
    chain, until = verdict.chain, _time(verdict.until_us)
    if options.as_json:
        problems = [{"file": problem.path, "text": problem.text} for problem in verdict.problems]
        fields = {"cluster_id": chain.cluster_id, "chain": chain.name, "ok": not problems, "until": until}
        print_json({**fields, "events": verdict.events, "problems": problems})
        return
    for problem in verdict.problems:
        click.echo(escape_text(str(problem)))
    extent = f"restorable until {until}, {verdict.events:,} events" if until else "no recovery point"
    click.echo(f"{chain.cluster_id}/{chain.name}: {'damaged' if verdict.problems else 'ok'}, {extent}")
