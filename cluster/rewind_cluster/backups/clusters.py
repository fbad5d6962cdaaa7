"""The listing of a whole repository: which clusters it holds, and which of them have replaced another.

A cluster's *descendants* were restored or recovered from it, directly or in several steps. Each has its own ID and
folder, and names its ancestors in the header of every file.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache

from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.errors import BackupError, UnreadableFolderError
from rewind_cluster.backups.reader import read_header
from rewind_cluster.backups.repository import Repository
from rewind_cluster.util.formatting import shown_time

HEADERS_TRIED_MAX = 4  # An archived chain has thousands of files that all fail alike, so only its ends are tried.


class Clusters:
    """The `chains` of all clusters, oldest first, and the errors of the folders that are `unreadable`.

    `newest_us` has each cluster's newest recovery point, or 0.
    """

    def __init__(self, repository: Repository) -> None:
        self.repository = repository
        self.unreadable: list[UnreadableFolderError] = []
        files = repository.list_files(on_unreadable=self.unreadable.append)
        self.chains = [chain for chain in chains_in(files) if chain.sizes or chain.others]
        self.newest_us: dict[str, int] = {}
        for chain in self.chains:
            known_us = self.newest_us.get(chain.cluster_id, 0)
            self.newest_us[chain.cluster_id] = max(known_us, chain.listed_until_us or 0)

    def newer_descendant(self, cluster_id: str, restored_us: int, warn: Callable[[str], None]) -> str | None:
        """Describe the descendant whose backup is newest, if that is newer than the cluster's own and `restored_us`.

        It only warns of a newer backup that is unfinished or unreadable, or that of another relative: an ancestor that
        runs again, or a cluster that was restored from an ancestor.
        """
        own_us = max(restored_us, self.newest_us.get(cluster_id, 0))
        own_ancestors = cache(lambda: set(self._ancestors(cluster_id) or ()))
        for other in self._newest_first():
            chains, until_us = [chain for chain in self.chains if chain.cluster_id == other], self.newest_us[other]
            if other == cluster_id or (until_us or chains[-1].start_us) <= own_us:
                continue
            ancestors, descends = self._ancestors(other), f"cluster {other} descends from cluster {cluster_id}"
            if ancestors is None:
                warn(f"cluster {other} has a newer backup that cannot be read: check that it has not replaced this one")
            elif cluster_id in ancestors and until_us:
                return f"{descends} and has a newer backup, up to {shown_time(until_us)}"
            elif cluster_id in ancestors:
                warn(f"{descends} and may have newer events, but its first backup is unfinished")
            elif own_ancestors() & {other, *ancestors}:
                warn(f"the related cluster {other} has a newer backup: check that it has not replaced this one")
        return None

    def descendants(self, cluster_id: str) -> list[str]:
        """Return a cluster's descendants that have a recovery point, the newest first."""
        others = [other for other in self._newest_first() if other != cluster_id and self.newest_us[other]]
        return [other for other in others if cluster_id in (self._ancestors(other) or ())]

    def _newest_first(self) -> list[str]:
        return sorted(self.newest_us, key=self.newest_us.__getitem__, reverse=True)

    def _ancestors(self, cluster_id: str) -> tuple[str, ...] | None:
        """Return a cluster's ancestors, or None if no header can be read."""
        for chain in (each for each in reversed(self.chains) if each.cluster_id == cluster_id):
            names = sorted(chain.sizes, reverse=True)
            for name in dict.fromkeys([*names[: HEADERS_TRIED_MAX - 1], *names[-1:]]):
                with suppress(BackupError):
                    return read_header(self.repository, name).ancestors
        return None
