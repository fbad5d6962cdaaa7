"""Chains, as a listing shows them: a full backup and its increments, with any branches and holes.

A chain is a tree, because concurrent runs may continue the same file. Each path from a first file is a valid backup.
"""

from collections import defaultdict
from collections.abc import Iterable

from rewind_cluster.backups.errors import MissingFileError
from rewind_cluster.backups.names import NO_PARENT, FileName, chain_start_us, split_path
from rewind_cluster.backups.repository import StoredFile


class Chain:
    """One chain's folder.

    `sizes` has its backup files in the order of their names, and `others` the remaining files. `reachable` has those
    backup files whose ancestors are all listed, in the same order.
    """

    def __init__(self, cluster_id: str, name: str, files: Iterable[StoredFile]) -> None:
        self.cluster_id = cluster_id
        self.name = name
        self.sizes: dict[FileName, int] = {}
        self.others: list[StoredFile] = []
        for file in sorted(files):
            if file_name := FileName.parse(file.path):
                self.sizes[file_name] = file.size
            else:
                self.others.append(file)
        self._by_id: dict[str, FileName] = {}
        self._orphans: list[FileName] = []
        for file_name in self.sizes:  # a parent sorts before its children
            parent = self._by_id.get(file_name.parent)
            if file_name.parent == NO_PARENT or (parent and parent.number == file_name.number - 1):
                self._by_id.setdefault(file_name.id, file_name)
            else:
                self._orphans.append(file_name)
        self.reachable = list(self._by_id.values())

    @property
    def folder(self) -> str:
        """The path of the folder, with a final slash."""
        return f"{self.cluster_id}/{self.name}/"

    @property
    def start_us(self) -> int:
        """The cluster's timestamp when the chain was started."""
        return chain_start_us(self.name)

    @property
    def stored_bytes(self) -> int:
        """The size of all backup files."""
        return sum(self.sizes.values())

    @property
    def head(self) -> FileName | None:
        """The file to continue: the reachable one with the latest time, then the highest number."""
        return self.reachable[-1] if self.reachable else None

    @property
    def until_us(self) -> int | None:
        """The newest reachable recovery point; None until the full backup is complete."""
        return (self.head.time_us or None) if self.head else None

    @property
    def first_point_us(self) -> int | None:
        """The oldest reachable recovery point."""
        return next((file.time_us for file in self.reachable if file.time_us), None)

    @property
    def listed_until_us(self) -> int | None:
        """The newest recovery point in any name, also behind a hole."""
        return max((file.time_us for file in self.sizes), default=0) or None

    @property
    def holes(self) -> list[MissingFileError]:
        """An error for each file that is named as a parent but not listed, oldest first."""
        listed = {(file.id, file.number) for file in self._orphans}
        patterns = (file.parent_pattern for file in self._orphans if (file.parent, file.number - 1) not in listed)
        return [MissingFileError(pattern) for pattern in dict.fromkeys(patterns)]

    def parent(self, file: FileName) -> FileName | None:
        """Return the parent of a reachable file, or None for a first file."""
        return self._by_id.get(file.parent)

    def path_to(self, file: FileName) -> list[FileName]:
        """Return a reachable file and its ancestors, oldest first."""
        path = [file]
        while path[-1].number > 1:
            path.append(self._by_id[path[-1].parent])
        return path[::-1]

    def points_covering(self, time_us: int) -> list[FileName]:
        """Return the first reachable recovery point at or after a time, for each branch that has one."""
        return [
            file
            for file in self.reachable
            if file.time_us >= time_us and ((parent := self.parent(file)) is None or parent.time_us < time_us)
        ]


def chains_in(listing: Iterable[StoredFile]) -> list[Chain]:
    """Return the chains of all clusters in a listing, oldest first. Files outside a chain's folder are ignored."""
    folders: dict[tuple[str, str], list[StoredFile]] = defaultdict(list)
    for file in listing:
        if parts := split_path(file.path):
            folders[parts[1], parts[0]].append(file)
    return [Chain(cluster_id, name, files) for (name, cluster_id), files in sorted(folders.items())]
