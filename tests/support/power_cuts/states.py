"""The states that a power cut can leave of a recorded file system, and the moments that are worth a cut.

The model is what POSIX promises, and no more. A file's bytes and size are durable once the file is synced, and a name
once its folder is. Until then each sector, each size and each name may have reached the disk or not.
"""

import re
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple

from power_cuts.recording_disk import ROOT, Change, Content, RecordingDisk, apply

SECTOR_BYTES = 512
NODE = re.compile(r"^/(n\d)\b")
VARYING = re.compile(r"(?<=/)n\d\b|\.writing-\w+|[0-9a-f]{32}|\d{6,}[^/ ]*")  # in the names of files


class Loss(NamedTuple):
    """A kind of power cut: the shares of the unsynced sectors, and of the unsynced names and sizes, that it keeps."""

    sectors: float
    names: float


ONLY_SYNCED = Loss(0, 0)
LOSSES = (ONLY_SYNCED, Loss(0, 1), Loss(0.5, 0.5), Loss(0.97, 0.9))


class Files:
    """The files of a record up to some moment, with their unsynced changes apart."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._synced: dict[int, Content] = {ROOT: {}}
        self._unsynced: dict[int, list[Change]] = {ROOT: []}
        self._names: dict[int, tuple[int, str]] = {}  # each inode's last folder and name

    def add(self, change: Change) -> None:
        """Take the record's next change."""
        kind, inode = change[:2]
        if kind == "new":
            self._synced[inode], self._unsynced[inode] = {} if change[2] else bytearray(), []
        elif kind == "sync":
            for each in self._unsynced[inode]:
                apply(self._synced[inode], each)
            self._unsynced[inode] = []
        else:
            self._unsynced[inode].append(change)
        if kind == "names":
            self._names |= {child: (inode, name) for name, child in change[2].items() if child}

    def path_of(self, inode: int) -> str:
        """Return an inode's last path, which is empty for the root."""
        return "" if inode == ROOT else f"{self.path_of(self._names[inode][0])}/{self._names[inode][1]}"

    def write(self, target: Path, loss: Loss, only: str | None = None) -> Path:
        """Replace a folder with what a power cut leaves, or with only one of its subfolders."""
        shutil.rmtree(target, ignore_errors=True)
        self._write(ROOT, target, loss, only)
        return target

    def _write(self, inode: int, target: Path, loss: Loss, only: str | None) -> None:
        content = self._synced[inode].copy()
        for change in self._unsynced[inode]:
            if change[0] == "write":
                self._tear(content, change, loss.sectors)
            elif self._random.random() < loss.names:
                apply(content, change)
        if isinstance(content, bytearray):
            target.write_bytes(content)
            return
        target.mkdir()
        for name, child in content.items():
            if only in (None, name):
                self._write(child, target / name, loss, None)

    def _tear(self, content: Content, write: Change, share: float) -> None:
        _, inode, offset, data = write
        end = offset + len(data)
        if share and self._random.random() < 0.5:  # The size has reached the disk, whatever became of the sectors.
            apply(content, ("resize", inode, max(len(content), end)))
        for sector in range(offset - offset % SECTOR_BYTES, end, SECTOR_BYTES) if share else ():
            if self._random.random() < share:
                start = max(sector, offset)
                apply(content, ("write", inode, start, data[start - offset : sector + SECTOR_BYTES - offset]))


class Cut(NamedTuple):
    """A moment just before a sync or a change of names by `node`. `files` holds only until the next cut is taken."""

    files: Files
    moment: int
    node: str
    where: str


def cuts(disk: RecordingDisk, random: Random, share: float, since: int = 0) -> Iterator[Cut]:
    """Yield the first cut of each kind, a share of the others, and the end. A kind is a pair of consecutive steps."""
    files, last_steps, kinds = Files(random), dict[str, str](), Counter[str]()
    for moment, change in disk.changes():
        if change[0] in ("sync", "names"):
            path = files.path_of(change[1]) + (f"/{' '.join(change[2])}" if change[0] == "names" else "")
            node, step = "".join(NODE.findall(path)), f"{change[0]} {VARYING.sub('…', path) or '/'}"
            where, last_steps[node] = f"between {last_steps.get(node)} and {step}", step
            kinds[where] += moment >= since
            if moment >= since and (kinds[where] == 1 or random.random() < share):
                yield Cut(files, moment, node or "n1", where)
        files.add(change)
    yield Cut(files, disk.now, "n1", "at the end")
