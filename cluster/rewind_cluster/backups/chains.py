"""Chains, as a listing shows them: a full backup and its increments, with any branches and holes.

Each file's name has the ID of its *parent*, the file that it continues, and the newest *recovery point* so far: a time
up to which the backup has all events. A missing parent is a *hole*.

A chain is a tree, because concurrent runs may continue the same file. Each path from a first file is a valid backup.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter
from zlib import crc32

from rewind_cluster.backups.errors import MissingFileError
from rewind_cluster.backups.names import FileName, chain_start_us, split_path
from rewind_cluster.backups.repository import StoredFile
from rewind_cluster.clock import CLOCK_AHEAD_MAX_US
from rewind_cluster.util.formatting import shown_time


class Chain:
    """One chain's folder.

    `sizes` has the size of each backup file, and `others` has the remaining files. `reachable` has those backup files
    whose ancestors are all listed, sorted by name. `listed_until_us` is the newest recovery point in any name, even in
    that of an unreachable file.
    """

    def __init__(self, cluster_id: str, name: str, files: Iterable[StoredFile]) -> None:
        self.cluster_id = cluster_id
        self.name = name
        self.sizes: dict[FileName, int] = {}
        self.others: list[StoredFile] = []
        self.reachable: list[FileName] = []
        self.listed_until_us: int | None = None
        self._by_id: dict[str, FileName] = {}
        self._orphans: list[FileName] = []  # These files are unreachable, until a later listing fills their hole.
        self.add(files)

    def add(self, files: Iterable[StoredFile]) -> None:
        """Add the files of a later listing, at a cost that does not depend on the chain's length."""
        new, self._orphans = self._orphans, []
        for file in sorted(files):
            name = FileName.parse(file.path)
            if name is None and file not in self.others:
                self.others.append(file)
            elif name is not None and name not in self.sizes:
                self.sizes[name] = file.size
                new.append(name)
        for name in sorted(new, key=attrgetter("number")):
            parent = self._by_id.get(name.parent)
            if name.number > 1 and (parent is None or parent.number != name.number - 1):
                self._orphans.append(name)
            elif name.id in self._by_id or (parent and parent.time_us > name.time_us):  # No writer makes such a name.
                self.others.append(StoredFile(name.path, self.sizes.pop(name)))
                continue
            else:
                self._by_id[name.id] = name
                insort(self.reachable, name)
            self.listed_until_us = max(self.listed_until_us or 0, name.time_us) or None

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

    def sizes_checksum(self, file: FileName | None) -> int:
        """Return the checksum of the listed sizes of a reachable file and its ancestors, which its children record."""
        return checksum_of_sizes(self.sizes[name] for name in self.path_to(file)) if file else 0

    def points_covering(self, time_us: int) -> list[FileName]:
        """Return the first reachable recovery point at or after a time, for each branch that has one."""
        later = self.reachable[bisect_left(self.reachable, time_us, key=attrgetter("time_us")) :]
        return [file for file in later if (parent := self.parent(file)) is None or parent.time_us < time_us]


def point_before(chains: Iterable[Chain], time_us: int) -> int:
    """Return the last reachable recovery point before a time, or 0."""
    return max(
        next((file.time_us for file in reversed(each.reachable) if file.time_us < time_us), 0) for each in chains
    )


def describe_compacted(chains: Iterable[Chain], until_us: int, since_us: int) -> str:
    """Return the error's text for a time that lies before a compaction, but after the last backup before that."""
    nearest = " or ".join(shown_time(time_us) for time_us in (point_before(chains, until_us), since_us) if time_us)
    return (
        f"no backup covers {shown_time(until_us)}, because the logs were compacted before they were backed up: "
        f"the nearest that --until can have is {nearest}"
    )


def describe_skipped(chains: Sequence[Chain], until_us: int, wall_us: int) -> str:
    """Return the error's text for a past time that the cluster's timestamps may have skipped, or "".

    After a clock was ahead, all events are stamped ahead. A restore to a time by the wall clock would lack them all,
    also those that were written long before that time.
    """
    next_us = min((point.time_us for each in chains for point in each.points_covering(until_us)), default=0)
    if not until_us <= wall_us + CLOCK_AHEAD_MAX_US < next_us - CLOCK_AHEAD_MAX_US:
        return ""
    return (
        f"the cluster's timestamps are ahead of this machine's clock, so a restore to {shown_time(until_us)} may lack "
        f"events from long before then: the next recovery point is {shown_time(next_us)}. Give --until the `time` of "
        "an event or a recovery point, or restore with --force"
    )


def checksum_of_sizes(sizes: Iterable[int], previous: int = 0) -> int:
    """Return the checksum of the sizes of consecutive files, given that of the files before them."""
    return crc32(b"".join(size.to_bytes(8) for size in sizes), previous)


def chains_in(listing: Iterable[StoredFile]) -> list[Chain]:
    """Return the chains of all clusters in a listing, oldest first. Files outside a chain's folder are ignored."""
    folders: dict[tuple[str, str], list[StoredFile]] = defaultdict(list)
    for file in listing:
        if parts := split_path(file.path):
            folders[parts[1], parts[0]].append(file)
    return [Chain(cluster_id, name, files) for (name, cluster_id), files in sorted(folders.items())]
