"""The check that no ancestor's backup keeps deleted data for longer than `--full-every` plus `--keep`.

An *ancestor* is a cluster that this one was restored or recovered from. Its folder is never pruned here: a trial copy
looks exactly like a successor, so the ancestor may still run, and its folder may have the only copy of later events.

A chain with compacted entries shows that data was deleted by its `since_us`. An ancestor's chain may have that data if
its `gone_before_us` is earlier. Under steady deletions, pruning would keep moving the earliest known time forward. So
that time is kept as an empty file `CLUSTER/deleted-TIME` in this cluster's own folder. If it lies in the future,
because a clock was once ahead, its age counts from the `SEEN` in another such file, `CLUSTER/deleted-TIME-SEEN`.
"""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress

from rewind.backup.markers import CLOCK_SKEW_MAX_US
from rewind.backup.summary import summarize
from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import BackupError, RepositoryError
from rewind_cluster.backups.layout import Header
from rewind_cluster.backups.repository import Repository
from rewind_cluster.util.formatting import listed, shown_time

_MARKER = re.compile(r"[^/]+/deleted-(\d{1,18})(?:-(\d{1,18}))?", re.ASCII)


class DeletedDataKeptError(BackupError):
    """The backup is complete, but an ancestor's folder keeps deleted data for too long."""


def check_ancestors(
    repository: Repository, chains: Sequence[Chain], ancestors: Collection[str], now_us: int, limit_us: int
) -> None:
    """Raise `DeletedDataKeptError` if an ancestor's folder may have data that was deleted over `limit_us` ago.

    `chains` are this cluster's, of which there is at least one. Raises `RepositoryError` too.
    """
    prefix = f"{chains[0].cluster_id}/deleted-"
    files = repository.list_files(chains[0].cluster_id, after=prefix)
    markers = [found for file in files if (found := _MARKER.fullmatch(file.path))]
    marked_us = {int(found[1]) for found in markers}
    seen_us = {int(found[1]): int(found[2]) for found in markers if found[2]}
    if not (deleted_us := marked_us | {each.since_us for each in _headers(repository, chains) if each.since_us}):
        return
    overdue: dict[str, int] = {}
    for ancestor in ancestors:
        headers = _headers(repository, chains_in(repository.list_files(ancestor)))
        kept_us = [time_us for time_us in deleted_us if any(each.gone_before_us < time_us for each in headers)]
        if not kept_us:
            continue
        first_us = min(kept_us)
        is_ahead = first_us > now_us + CLOCK_SKEW_MAX_US
        with suppress(RepositoryError):  # The next run tries again, for as long as the chain lasts.
            if first_us not in marked_us:
                repository.write(f"{prefix}{first_us}", b"")
            if is_ahead and first_us not in seen_us:
                repository.write(f"{prefix}{first_us}-{now_us}", b"")
        if (since_us := seen_us.get(first_us, now_us) if is_ahead else first_us) < now_us - limit_us:
            overdue[f"{ancestor}/"] = since_us
    if overdue:
        raise DeletedDataKeptError(
            f"the backup is complete, but data that was deleted by {shown_time(min(overdue.values()))} may still be in "
            f"{listed(list(overdue))} of {repository.url}, which is longer than --full-every plus --keep. This cluster "
            "was restored or recovered from that one. If that cluster still runs, give this one its own repository. "
            'Otherwise see "Deleted data" in the manual'
        )


def _headers(repository: Repository, chains: Sequence[Chain]) -> list[Header]:
    return [header for chain in chains if (header := summarize(repository, chain).header)]
