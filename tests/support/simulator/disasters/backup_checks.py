"""The invariants of backups, checked against the logs that the cluster has committed in the end.

* A reported recovery point restores to exactly the committed entries of records that are stamped up to it. That holds
  with the repository as it was at the report, and as it is in the end, so restores to one time are equal.
  Once its chain is pruned, a compaction may leave only later times.
* A restored log with compacted entries is complete, and serves what the uncompacted log gives at that time.
* It holds all that was acknowledged before its run began.
* After each deletion the newest reported recovery point is still covered, by a complete chain that is `--keep` old.
* Only a cluster that was rolled back is refused as such, and it never makes the backup lose an entry.
* Once all faults are healed, a run succeeds.
"""

from collections.abc import Iterator, Mapping, Sequence

from histories.deletion_model import views_of, visible
from histories.history import History, Outcome
from histories.uncompacted import Problem

from rewind.backup.history import RolledBackError
from rewind.core.base.rows import Filter, accept_rows
from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import BackupError
from rewind_cluster.backups.names import split_path
from rewind_cluster.clock import microseconds
from rewind_cluster.entry import Entry
from rewind_cluster.names import CONTROL
from rewind_node.exits import UsageError
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads.range_reader import RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.storage.log.store import NodeStore
from simulator.disasters.backups import Backups, Deletion, Report
from simulator.disasters.logs import (
    Logs,
    common_length,
    is_compacted_away,
    log_until,
    read_log,
    repository_of,
    restored_store,
)
from simulator.disasters.split_checks import NO_LIMITS, check_split
from simulator.findings import BACKUP_FAILS, NOT_RESTORABLE, PRUNED_TOO_SOON, WRONG_RESTORE, Finding
from simulator.world import World

RUN_US = 20_000_000  # A run without faults takes a fraction of a second.


def chains_of(files: Mapping[str, bytes], cluster_id: str) -> list[Chain]:
    """Return a cluster's chains, oldest first."""
    return chains_in(repository_of(files).list_files(cluster_id))


def newest_point_us(files: Mapping[str, bytes], cluster_id: str) -> int:
    """Return a cluster's newest recovery point that lacks no file, or 0."""
    return max((chain.until_us or 0 for chain in chains_of(files, cluster_id)), default=0)


def check_last_run(backups: Backups, *, is_rolled_back: bool) -> Iterator[Finding]:
    """Let the runs in progress end, and start one more without faults."""
    world, program = backups.world, backups.programs[0]
    world.run_while(lambda: backups.busy, world.now_us + RUN_US)
    reports, errors = len(backups.reports), len(backups.errors)
    program.has_faults = False
    program.start({"full": False, "keep_ms": None, "full_every_ms": 1_000_000})
    if not world.run_while(lambda: backups.busy, world.now_us + RUN_US):
        yield Finding(BACKUP_FAILS, f"a run has not ended {RUN_US // 1_000_000} s after all faults")
    refusals = [error for error in backups.errors if isinstance(error, RolledBackError)]
    if refusals and not is_rolled_back:
        yield Finding(BACKUP_FAILS, f"without a rollback, a run says that {refusals[0]}")
    elif len(backups.reports) == reports and not refusals:
        yield Finding(BACKUP_FAILS, f"the run after all faults reported no recovery point: {backups.errors[errors:]}")


def check_backups(backups: Backups, history: History, committed: Logs) -> Iterator[Finding]:
    """Check all reports and deletions of a generation. If they are right, check a split of the last report too."""
    findings = list(_check_reports_and_deletions(backups, history, committed))
    yield from findings
    if backups.reports and not findings:
        report = backups.reports[-1]
        yield from check_split(report.files, report.cluster_id, newest_point_us(report.files, report.cluster_id))


def _check_reports_and_deletions(backups: Backups, history: History, committed: Logs) -> Iterator[Finding]:
    for report in backups.reports:
        yield from _check_acknowledged(report, history)
        for files in (report.files, *([backups.repository.files] if report.files != backups.repository.files else [])):
            yield from check_restore(backups.world, files, report.cluster_id, report.until_us, committed)
    for deletion in backups.deletions:
        yield from _check_deletion(deletion)


def check_restore(
    world: World, files: Mapping[str, bytes], cluster_id: str, until_us: int, committed: Logs
) -> Iterator[Finding]:
    """Restore a backup to a time, and compare it with the committed logs."""
    try:
        store = restored_store(files, cluster_id, until_us)
    except (BackupError, UsageError) as error:
        if is_compacted_away(error) and until_us < (newest_us := newest_point_us(files, cluster_id)):
            yield from check_restore(world, files, cluster_id, newest_us, committed)
        else:
            yield Finding(NOT_RESTORABLE, f"the recovery point {until_us} cannot be restored: {error}")
        return
    yield from check_store(world, store, until_us, committed)


def check_store(world: World, store: NodeStore, until_us: int, committed: Logs) -> Iterator[Finding]:
    """Compare a store that is restored to a time with the committed logs."""
    for partition, log in committed.items():
        wanted, found = log_until(log, until_us), read_log(world, store, partition)
        if (common := common_length(wanted, found)) < max(len(wanted), len(found)):
            text = f"has {len(found)} entries instead of {len(wanted)}, of which {common} are the committed ones"
            yield Finding(WRONG_RESTORE, f"restored to {until_us}, partition {partition} {text}")
        elif partition != CONTROL and wanted:
            for kind, text in _check_compacted(world, store, partition, wanted):
                yield Finding(kind, f"restored to {until_us}, partition {partition}: {text}")


def _check_compacted(world: World, store: NodeStore, partition: int, wanted: Sequence[Entry]) -> Iterator[Problem]:
    """Apply a restored log that has compacted entries, and compare what it serves with the uncompacted log."""
    entries = [Entry.decode(data) for data in store.scan_entries(partition, 1, len(wanted))]
    if not any(entry.horizon for entry in entries):
        return
    world.tally["restores of compacted logs"] += 1
    yield from world.uncompacted.of(partition).check_log(store, partition, 0)
    index, reader = EventIndex(partition, store, store.known_state(partition).applied), RangeReader(store)
    for entry in entries:
        if entry.index > index.applied:
            index.apply(entry)
    if not index.snapshots.is_complete:
        yield WRONG_RESTORE, "the log ends before the snapshot that its compacted entries depend on"
        return
    yield from world.uncompacted.of(partition).check_state(index, wanted[-1].digest)
    for context in sorted({entry.context for entry in wanted if entry.event_count}):
        view = views_of(wanted, context)[-1]
        found = reader.read(index, context, view.expired, Selection(), NO_LIMITS, reverse=False)
        rows = accept_rows(partition, [found.frame()], found.after, found.through, Filter(), deleted=found.deleted)
        if (found.expired, served := tuple(visible(rows.events()))) != (view.expired, view.events):
            yield WRONG_RESTORE, f"context {context} has {found.expired, served} instead of {view}"


def _check_acknowledged(report: Report, history: History) -> Iterator[Finding]:
    for append in history.appends:
        is_earlier = append.outcome is Outcome.OK and append.ended_us < report.begun_us
        if is_earlier and microseconds(append.places[-1].timestamp) > report.until_us:
            text = f"the recovery point {report.until_us} lacks an append that was acknowledged before its run began"
            yield Finding(WRONG_RESTORE, text, (append,))
            return


def _check_deletion(deletion: Deletion) -> Iterator[Finding]:
    cluster_id, chain_name, *_ = split_path(deletion.path)
    if newest_point_us(deletion.files, cluster_id) < deletion.reported_us:
        text = f"after the deletion of {deletion.path}, no chain covers the recovery point {deletion.reported_us}"
        yield Finding(NOT_RESTORABLE, text)
    newer = [chain for chain in chains_of(deletion.files, cluster_id) if chain.name > chain_name]
    ages_us = [max(0, deletion.wall_us - chain.first_point_us) for chain in newer if chain.first_point_us]
    if deletion.keep_us is None or max(ages_us, default=-1) < deletion.keep_us:
        text = f"with --keep {deletion.keep_us} us, while the newer complete chains were {ages_us} us old"
        yield Finding(PRUNED_TOO_SOON, f"{deletion.path} was deleted {text}")
