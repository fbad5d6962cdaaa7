"""The catalog of a restore: which cluster, which time, and which chains lead there.

A *chain* is a full backup and the incremental files that continue it; each file names its parent. A *recovery point* is
a time up to which a backup has every event, and is part of the name of the file that completes it. A file is
*reachable* if none of its ancestors is missing.

The newest recovery point is the newest in any file's name, reachable or not. So a missing or renamed file makes a
restore fail, and never makes it fall back to an earlier time unnoticed.
"""

from collections.abc import Collection

from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import DamagedFileError, NewerFormatError, RenamedFileError
from rewind_cluster.backups.names import FileName, split_path
from rewind_cluster.backups.reader import read_header, renamed_files
from rewind_cluster.backups.repository import Repository
from rewind_cluster.names import shown
from rewind_cluster.util.formatting import listed, shown_time
from rewind_node.exits import UsageError

CLUSTERS_SHOWN_MAX = 8


class Catalog:
    """The chains of one cluster, oldest first. `cluster_id` may be None if the repository has only one."""

    def __init__(self, repository: Repository, cluster_id: str | None) -> None:
        self.repository = repository
        chains = [chain for chain in chains_in(repository.list_files()) if chain.sizes or chain.others]
        self.cluster_id = _choose_cluster(repository.url, chains, cluster_id)
        self.chains = [chain for chain in chains if chain.cluster_id == self.cluster_id]
        self._foreign_chains = [chain for chain in chains if chain.cluster_id != self.cluster_id]
        self._renamed = [error for chain in self.chains for error in renamed_files(repository, chain)]

    def list_newer_files(self) -> None:
        """Add the files that sort after the newest recovery point, which include those of any later chain."""
        newest = max((chain.head for chain in self.chains if chain.head), key=lambda head: head.time_us, default=None)
        listing = self.repository.list_files(self.cluster_id, after=newest.path if newest else "")
        known = {chain.name: chain for chain in self.chains}
        for file in listing:
            if (parts := split_path(file.path)) and parts[1] in known:
                known[parts[1]].add([file])
        self.chains += [chain for chain in chains_in(listing) if chain.name not in known]

    @property
    def newest_us(self) -> int:
        """The newest recovery point, or 0 if there is none."""
        listed_us = (chain.listed_until_us or 0 for chain in self.chains)
        return max([*listed_us, *map(_written_time_us, self._renamed)])

    def choose_time(self, until_us: int | None) -> int:
        """Return the time to restore to, by default the newest recovery point, or raise `UsageError`."""
        if not self.newest_us:
            raise UsageError(f"the full backup of cluster {self.cluster_id} is unfinished, so it has no recovery point")
        if until_us is not None and until_us > self.newest_us:
            raise UsageError(
                f"no backup covers {shown_time(until_us)}: that of cluster {self.cluster_id} ends at "
                f"{shown_time(self.newest_us)}"
            )
        return until_us or self.newest_us

    def check_descendants(self) -> None:
        """Raise `UsageError` if a cluster that was restored or recovered from this one has a newer backup."""
        for chain in sorted(self._foreign_chains, key=lambda chain: chain.listed_until_us or 0, reverse=True):
            until_us = chain.listed_until_us or 0
            if until_us > self.newest_us and self.cluster_id in self._ancestors(chain):
                raise UsageError(
                    f"cluster {chain.cluster_id} descends from cluster {self.cluster_id} and has a newer backup, up to "
                    f"{shown_time(until_us)}: restore that one, or give --force"
                )

    def points_covering(self, until_us: int) -> list[tuple[Chain, FileName]]:
        """Return the recovery points from which a time can be restored, newest chain first: it has the fewest files."""
        return [(chain, point) for chain in reversed(self.chains) for point in chain.points_covering(until_us)]

    def listed_damage(self, until_us: int) -> list[DamagedFileError]:
        """Return the renamed and missing files that may keep a chain from covering a time."""
        cut_short = (chain for chain in reversed(self.chains) if (chain.listed_until_us or 0) >= until_us)
        return [*self._renamed, *(hole for chain in cut_short for hole in chain.holes)]

    def last_intact(self, damaged_paths: Collection[str]) -> tuple[Chain, FileName] | None:
        """Return the newest recovery point that needs none of these files, or None."""
        found, time_us = None, 0
        for chain in reversed(self.chains):
            unusable: set[str] = set()
            for file in chain.reachable:
                if file.parent in unusable or file.path in damaged_paths:
                    unusable.add(file.id)
                elif file.time_us > time_us:
                    found, time_us = (chain, file), file.time_us
        return found

    def _ancestors(self, chain: Chain) -> tuple[str, ...]:
        for name in chain.sizes:
            try:
                return read_header(self.repository, name).ancestors
            except (DamagedFileError, NewerFormatError):
                continue
        return ()


def _choose_cluster(url: str, chains: list[Chain], wanted: str | None) -> str:
    newest_us: dict[str, int] = {}
    for chain in chains:
        newest_us[chain.cluster_id] = max(newest_us.get(chain.cluster_id, 0), chain.listed_until_us or 0)
    if not newest_us:
        raise UsageError(f"{url} holds no backup: give the URL that `rewind backup run` was given")
    if wanted in newest_us or (wanted is None and len(newest_us) == 1):
        return wanted or next(iter(newest_us))
    clusters = sorted(newest_us, key=newest_us.__getitem__, reverse=True)[:CLUSTERS_SHOWN_MAX]
    found = listed(
        [f"{c} (up to {shown_time(newest_us[c])})" if newest_us[c] else f"{c} (unfinished)" for c in clusters]
    )
    if wanted is None:
        raise UsageError(f"{url} holds backups of several clusters, so --cluster is needed: {found}")
    raise UsageError(f"{url} holds no backup of cluster {shown(wanted)}, only of {found}")


def _written_time_us(error: RenamedFileError) -> int:
    """Return the recovery point in a renamed file's original name, or 0."""
    name = FileName.parse(error.written_path)
    return name.time_us if name else 0
