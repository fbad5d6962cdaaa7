"""The catalog of a restore: which time of a cluster, and which chains lead there.

A *chain* is a full backup and the incremental files that continue it; each file names its parent. A *recovery point* is
a time up to which a backup has every event, and is part of the name of the file that completes it. A file is
*reachable* if none of its ancestors is missing.

The newest recovery point is the newest in any file's name, reachable or not. So a missing or renamed file makes a
restore fail, and never makes it fall back to an earlier time unnoticed. The same holds for a newer chain whose
folder cannot be listed.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress

from rewind_cluster.backups.chains import Chain, chains_in, point_before
from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.errors import (
    DamagedFileError,
    NewerFormatError,
    RenamedFileError,
    RepositoryError,
    UnreadableFolderError,
)
from rewind_cluster.backups.names import FileName, split_path
from rewind_cluster.backups.reader import read_header, renamed_files
from rewind_cluster.backups.repository import Repository
from rewind_cluster.util.formatting import shown_time

DAMAGED_FILES_MAX = 100  # So many are ruled out one by one. Each costs a request, and a pass over all names.


class Catalog:
    """The chains of one cluster, oldest first."""

    def __init__(self, listing: Clusters, cluster_id: str) -> None:
        self.repository = listing.repository
        self.cluster_id = cluster_id
        self.chains = [chain for chain in listing.chains if chain.cluster_id == self.cluster_id]
        self._unreadable = [error for error in listing.unreadable if error.folder.startswith(f"{self.cluster_id}/")]
        self._renamed: dict[str, list[RenamedFileError]] = {}  # by the chain's name
        for chain in self.chains:
            try:
                self._renamed[chain.name] = renamed_files(self.repository, chain)
            except RepositoryError:
                if chain.others and chain.folder >= self._newest_folder:  # One of them may have the newest point.
                    raise
                check_reachable(self.repository)

    def list_newer_files(self) -> None:
        """Add the files that sort after the newest recovery point, which include those of any later chain."""
        newest = max((chain.head for chain in self.chains if chain.head), key=lambda head: head.time_us, default=None)
        listing = self.repository.list_files(self.cluster_id, after=newest.path if newest else "")
        known = {chain.name: chain for chain in self.chains}
        for file in listing:
            if (parts := split_path(file.path)) and parts[1] in known:
                known[parts[1]].add([file])
        self.chains += [chain for chain in chains_in(listing) if chain.name not in known]

    def contradicts(self, earlier: Catalog) -> bool:
        """Return whether files of an earlier listing are gone or replaced, or that listing had missed some."""
        chains = {chain.name: chain for chain in self.chains}
        return any(
            (now := chains.get(then.name)) is None
            or not then.sizes.items() <= now.sizes.items()
            or len(now.holes) < len(then.holes)
            for then in earlier.chains
        )

    @property
    def _newest_folder(self) -> str:
        """The folder of the newest chain that has a recovery point, or an empty text."""
        return max((chain.folder for chain in self.chains if chain.listed_until_us), default="")

    @property
    def unreadable_newer_chain(self) -> UnreadableFolderError | None:
        """The error of a folder that may hold a later recovery point than `newest_us`."""
        return next((error for error in self._unreadable if error.folder > self._newest_folder), None)

    @property
    def last_interval_us(self) -> int:
        """The time between the last two recovery points, or 0 if there is only one."""
        newest_us = self.newest_us
        earlier_us = point_before(self.chains, newest_us)
        return newest_us - earlier_us if earlier_us else 0

    @property
    def newest_us(self) -> int:
        """The newest recovery point, or 0 if there is none."""
        return max(map(self.end_us, self.chains), default=0)

    def end_us(self, chain: Chain) -> int:
        """Return the newest recovery point that a chain's files were written with, or 0."""
        return max([chain.listed_until_us or 0, *map(_written_time_us, self._renamed.get(chain.name, ()))])

    def damage_in(self, chain: Chain) -> list[DamagedFileError]:
        """Return a chain's renamed and missing files."""
        return [*self._renamed.get(chain.name, ()), *chain.holes]

    def unreadable_after(self, time_us: int) -> UnreadableFolderError | None:
        """Return the error of a folder that may go beyond a time, because no newer chain was complete by then."""
        complete = (chain.folder for chain in self.chains if 0 < (chain.first_point_us or 0) <= time_us)
        newest = max(complete, default="")
        return next((error for error in self._unreadable if error.folder > newest), None)

    def points_covering(self, until_us: int) -> list[tuple[Chain, FileName]]:
        """Return the recovery points from which a time can be restored, newest chain first: it has the fewest files."""
        return [(chain, point) for chain in reversed(self.chains) for point in chain.points_covering(until_us)]

    def listed_damage(self, until_us: int) -> list[DamagedFileError]:
        """Return the renamed and missing files that may keep a chain from covering a time."""
        cut_short = (chain for chain in reversed(self.chains) if (chain.listed_until_us or 0) >= until_us)
        renamed = (error for errors in self._renamed.values() for error in errors)
        return [*renamed, *(hole for chain in cut_short for hole in chain.holes)]

    def remedy(self, damaged_paths: Collection[str]) -> str:
        """Return the advice for a restore that has failed at these files.

        It reads the headers of a recovery point's first and last file, so that it does not name an archived chain.
        """
        damaged = set(damaged_paths)
        while found := last_without(self.chains, damaged):
            chain, point = found
            try:
                with suppress(NewerFormatError):
                    for name in (chain.path_to(point)[0], point) if len(damaged) < DAMAGED_FILES_MAX else ():
                        read_header(self.repository, name, chain.sizes[name])
            except DamagedFileError as error:
                damaged.add(error.path)
            else:
                return (
                    f"the last time that can be restored is {shown_time(point.time_us)}, with --until and "
                    "--undo-protections, because later erasures and revocations cannot be read"
                )
        return "no time can be restored"


def last_without(chains: Sequence[Chain], damaged_paths: Collection[str]) -> tuple[Chain, FileName] | None:
    """Return the newest recovery point that needs none of these files, or None."""
    found, time_us = None, 0
    for chain in reversed(chains):
        unusable: set[str] = set()
        for file in chain.reachable:
            if file.parent in unusable or file.path in damaged_paths:
                unusable.add(file.id)
            elif file.time_us > time_us:
                found, time_us = (chain, file), file.time_us
    return found


def check_reachable(repository: Repository) -> None:
    """Raise `RepositoryError` if a repository does not answer. It lists a folder that no cluster has."""
    repository.list_files("-")


def _written_time_us(error: RenamedFileError) -> int:
    """Return the recovery point in a renamed file's original name, or 0."""
    name = FileName.parse(error.written_path)
    return name.time_us if name else 0
