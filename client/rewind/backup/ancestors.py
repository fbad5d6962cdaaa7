"""The check that no ancestor's backup keeps deleted data for longer than `--full-every` plus `--keep`.

An *ancestor* is a cluster that this one was restored or recovered from. Its folder is never pruned here: a trial copy
looks exactly like a successor, so the ancestor may still run, and its folder may have the only copy of later events.

A chain with compacted entries shows that data was deleted by its `since_us`. An ancestor's chain may have that data if
its `gone_before_us` is earlier. Under steady deletions, pruning would keep moving the earliest known time forward. So
that time is kept as an empty file `CLUSTER/deleted-TIME` in this cluster's own folder.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress

from rewind.backup.summary import summarize
from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import BackupError, RepositoryError
from rewind_cluster.backups.layout import Header
from rewind_cluster.backups.repository import Repository
from rewind_cluster.util.formatting import listed, shown_time

_MARKER = re.compile(r"[^/]+/deleted-(\d{1,18})", re.ASCII)


class DeletedDataKeptError(BackupError):
    """The backup is complete, but an ancestor's folder keeps deleted data for too long."""


def check_ancestors(repository: Repository, chains: Sequence[Chain], ancestors: Collection[str], due_us: int) -> None:
    """Raise `DeletedDataKeptError` if an ancestor's folder may have data that was deleted before `due_us`.

    `chains` are this cluster's, of which there is at least one. Raises `RepositoryError` too.
    """
    prefix = f"{chains[0].cluster_id}/deleted-"
    files = repository.list_files(chains[0].cluster_id, after=prefix)
    marked_us = {int(found[1]) for file in files if (found := _MARKER.fullmatch(file.path))}
    if not (deleted_us := marked_us | {each.since_us for each in _headers(repository, chains) if each.since_us}):
        return
    overdue: dict[str, int] = {}
    for ancestor in ancestors:
        headers = _headers(repository, chains_in(repository.list_files(ancestor)))
        kept_us = [time_us for time_us in deleted_us if any(each.gone_before_us < time_us for each in headers)]
        if kept_us and min(kept_us) not in marked_us:
            with suppress(RepositoryError):  # The next run tries again, for as long as the chain lasts.
                repository.write(f"{prefix}{min(kept_us)}", b"")
        if kept_us and min(kept_us) < due_us:
            overdue[f"{ancestor}/"] = min(kept_us)
    if overdue:
        raise DeletedDataKeptError(
            f"the backup is complete, but data that was deleted by {shown_time(min(overdue.values()))} may still be in "
            f"{listed(list(overdue))} of {repository.url}, which is longer than --full-every plus --keep. This cluster "
            "was restored or recovered from that one. If that cluster still runs, give this one its own repository. "
            'Otherwise see "Deleted data" in the manual'
        )


def _headers(repository: Repository, chains: Sequence[Chain]) -> list[Header]:
    return [header for chain in chains if (header := summarize(repository, chain).header)]
