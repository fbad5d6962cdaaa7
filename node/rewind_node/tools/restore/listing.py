"""The choice of the cluster and the time to restore, among those in a repository."""

import re
from collections.abc import Callable

from rewind_cluster.backups.catalog import Catalog
from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.errors import RepositoryError
from rewind_cluster.names import shown
from rewind_cluster.util.formatting import listed, shown_time
from rewind_node.exits import UsageError

CLUSTERS_SHOWN_MAX = 8
_CLUSTER_FOLDER = re.compile(r"([0-9a-f]{32})/")


class Listing(Clusters):
    """A repository's clusters, with the checks that refuse a restore."""

    def choose_cluster(self, wanted: str | None) -> str:
        """Return the wanted cluster, or else the only one. Raises `UsageError` or `UnreadableFolderError`."""
        url, newest_us = self.repository.url, self.newest_us
        states = {
            cluster: f"up to {shown_time(newest_us[cluster])}" if newest_us[cluster] else "unfinished"
            for cluster in self._newest_first()
        }
        for error in self.unreadable:
            if (match := _CLUSTER_FOLDER.match(error.folder)) and match[1] not in newest_us:
                if match[1] == wanted or not newest_us:
                    raise error
                states[match[1]] = "cannot be listed"
        if not states:
            raise UsageError(f"{url} holds no backup: give the URL that `rewind backup run` was given")
        if wanted in states or (wanted is None and len(states) == 1):
            return wanted or next(iter(states))
        found = listed([f"{cluster} ({state})" for cluster, state in states.items()][:CLUSTERS_SHOWN_MAX])
        if wanted is None:
            raise UsageError(f"{url} holds backups of several clusters, so --cluster is needed: {found}")
        raise UsageError(f"{url} holds no backup of cluster {shown(wanted)}, only of {found}")

    def check_descendants(self, cluster_id: str, restored_us: int, warn: Callable[[str], None]) -> None:
        """Raise `UsageError` if there is a `newer_descendant`."""
        if descendant := self.newer_descendant(cluster_id, restored_us, warn):
            raise UsageError(f"{descendant}: restore that one into a new directory, or give --force")


def choose_time(catalog: Catalog, until_us: int | None) -> int:
    """Return the time to restore to, by default the newest. Raises `UsageError` or `RepositoryError`."""
    if (error := catalog.unreadable_newer_chain) and (until_us is None or until_us > catalog.newest_us):
        raise RepositoryError(f"{error}; that chain may be the newest, and without it {catalog.remedy(())}")
    if not catalog.newest_us:
        raise UsageError(f"the full backup of cluster {catalog.cluster_id} is unfinished, so it has no recovery point")
    if until_us is not None and until_us > catalog.newest_us:
        raise UsageError(
            f"no backup covers {shown_time(until_us)}: that of cluster {catalog.cluster_id} ends at "
            f"{shown_time(catalog.newest_us)}"
        )
    return until_us or catalog.newest_us
