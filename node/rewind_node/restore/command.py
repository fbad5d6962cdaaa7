"""The process of `rewind-node restore`: arguments, data directory, signals, exit codes, and the loop of a standby.

A *standby* is a restore with `--follow`. It keeps running, and applies each new *recovery point*: a time up to which
the backup has every event.
"""

import os
import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import msgspec

from rewind_cluster.backups.errors import BackupError, MissingExtraError, NewerFormatError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey, read_backup_keys
from rewind_cluster.backups.urls import open_repository
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.names import PARTITIONS_MAX, shown
from rewind_node.config.offline import check_owner, parse_time_us
from rewind_node.config.options import NodeOptions
from rewind_node.exits import UsageError
from rewind_node.restore.logs import revert_to_finished
from rewind_node.restore.options import RestoreOptions, Share
from rewind_node.restore.output import Output
from rewind_node.restore.state import Restored, Undone, check_split, descends_from, finished_restore
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.errors import UnknownFormatError
from rewind_node.storage.prepared import put_prepared, read_prepared, stored_bootstrap_record
from rewind_node.storage.store import Store

if TYPE_CHECKING:
    from rewind_node.restore.restorer import Restorer

READER_THREADS = 4
POLL_INTERVAL_S = 0.5
RETRY_INTERVAL_S = 5.0
RELOAD_INTERVAL_S = 3600.0  # A standby lists the whole repository this often, and so forgets pruned backups.
TERMINATED = 128 + signal.SIGTERM  # A shell reports a terminated program with this code.
_PARTITION_LIST = re.compile(r"\d{1,4}(,\d{1,4})*", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Arguments:
    """The arguments that `restore` has beyond those of a node, as they were typed."""

    url: str
    cluster: str | None
    until: str | None
    backup_key: Path | None
    only: str | None
    force: bool
    follow: bool
    no_retention: bool = False
    split: int = 1
    as_json: bool


def run_restore(node: NodeOptions, arguments: Arguments) -> None:
    """Restore into a node's data directory. Errors have the exit codes of the command."""
    if arguments.follow and arguments.until is not None:
        raise UsageError("--follow applies each new recovery point, so it cannot be combined with --until")
    if not 1 <= arguments.split <= PARTITIONS_MAX:
        raise UsageError(f"--split: each partition can become 1 to {PARTITIONS_MAX}, not {shown(arguments.split)}")
    until_us = None if arguments.until is None else parse_time_us("--until", arguments.until)
    options = RestoreOptions(
        cluster_id=arguments.cluster,
        only=_parse_only(arguments.only),
        share=_share_of(node),
        force=arguments.force,
        split=arguments.split,
    )
    output = Output(as_json=arguments.as_json, follows=arguments.follow)
    check_owner(node.data_dir)
    with (
        _exit_codes(),
        _exit_on_sigterm(0 if arguments.follow else TERMINATED),
        closing(DataDirectory.open(node.data_dir)) as directory,
    ):
        if done := _already_done(directory.store, options, until_us):
            _store_retention_choice(directory.store, arguments)
            output.print_result(done)
        else:
            _restore(directory, arguments, options, until_us, output)


def _restore(
    directory: DataDirectory, arguments: Arguments, options: RestoreOptions, until_us: int | None, output: Output
) -> None:
    options = replace(options, keys=_read_keys(arguments.backup_key))
    repository = open_repository(arguments.url)
    from rewind_node.restore.restorer import Restorer  # noqa: PLC0415 - only now is the extra known to be installed

    def room_bytes() -> int:
        return directory.reserve.free_bytes() - directory.reserve.reserve_bytes()

    executor = ThreadPoolExecutor(READER_THREADS)
    try:
        restorer = Restorer(directory.store, repository, options, output, room_bytes, executor)
        restored = restorer.restore(until_us)
        _store_retention_choice(directory.store, arguments)
        output.print_result(restored)
        if arguments.follow:
            _follow(restorer, arguments.backup_key, output)
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


def _store_retention_choice(store: Store, arguments: Arguments) -> None:
    if arguments.no_retention and (prepared := read_prepared(store)) is not None:
        put_prepared(store, msgspec.structs.replace(prepared, no_retention=True))
        store.commit()


def _follow(restorer: "Restorer", key_file: Path | None, output: Output) -> NoReturn:
    """Apply each new recovery point. A standby outlasts outages, pruned chains and a new secret in its key file."""
    reload_at_s = time.monotonic() + RELOAD_INTERVAL_S
    while True:
        time.sleep(POLL_INTERVAL_S)
        output.restart_clock()
        try:
            if time.monotonic() >= reload_at_s:
                restorer.reload(_read_keys(key_file))
                reload_at_s = time.monotonic() + RELOAD_INTERVAL_S
            if restored := restorer.advance():
                output.print_result(restored)
        except NewerFormatError:
            raise
        except (BackupError, InvalidArgumentError, UsageError) as error:
            output.warned(f"{error}; trying again in {RETRY_INTERVAL_S:.0f} s")
            time.sleep(RETRY_INTERVAL_S)
            reload_at_s = 0


def _already_done(store: Store, options: RestoreOptions, until_us: int | None) -> Restored | None:
    """Return the result if exactly this restore has been done, so that a pod restarts without the repository."""
    if options.cluster_id is None or until_us is None:
        return None
    if descends_from(store, options.cluster_id, until_us, options.split) and (record := stored_bootstrap_record(store)):
        return Restored(options.cluster_id, until_us, record.partitions, (), 0, 0, Undone())
    check_split(store, options.split)
    revert_to_finished(store, options.cluster_id, until_us)
    done = finished_restore(store)
    if done is None or (done.source_cluster, done.until_us) != (options.cluster_id, until_us):
        return None
    return done if options.partitions(store, done.partitions) <= set(done.restored) else None


def _parse_only(text: str | None) -> frozenset[int] | None:
    if text is not None and not _PARTITION_LIST.fullmatch(text):
        raise UsageError(f"--only: {shown(text)} is not a list of partitions, such as 3 or 1,2,5")
    return None if text is None else frozenset(map(int, text.split(",")))


def _share_of(node: NodeOptions) -> Share | None:
    """Return this seed's share of the partitions, or None if it restores them all."""
    if len(node.seeds) <= node.replication_factor or node.peer_advertise not in node.seeds:
        return None
    return Share(sorted(node.seeds).index(node.peer_advertise), len(node.seeds), node.replication_factor)


def _read_keys(path: Path | None) -> tuple[BackupKey, ...]:
    return read_backup_keys(path) if path else ()


@contextmanager
def _exit_codes() -> Iterator[None]:
    """Convert errors to those with the right exit code. Other backup errors exit with 7, as storage errors do."""
    try:
        yield
    except (InvalidArgumentError, MissingExtraError, WrongKeyError) as error:
        raise UsageError(str(error)) from error
    except NewerFormatError as error:
        raise UnknownFormatError(str(error)) from error


@contextmanager
def _exit_on_sigterm(code: int) -> Iterator[None]:
    """Exit at once on SIGTERM, which a container's first process would ignore. A restore resumes from any moment."""
    before = signal.signal(signal.SIGTERM, lambda *_: os._exit(code))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
