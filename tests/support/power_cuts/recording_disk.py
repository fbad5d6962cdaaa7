"""A FUSE file system in memory that records every change and every sync. It needs root and /dev/fuse.

One thread serves all processes, so the record has one order, and a cut in it is a power cut of all at once. Run as a
program, this is that server. A *change* is one of these tuples, in which files and folders are inode numbers:

    ("write", file, offset, data)
    ("resize", file, size)
    ("names", folder, {name: inode, or None if it is deleted})     atomic, like a rename within the folder
    ("new", inode, is_folder)
    ("sync", inode)
"""

import ctypes
import errno
import os
import pickle
import select
import stat
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from struct import pack, unpack_from
from typing import Any, BinaryIO

Change = tuple[Any, ...]
Content = bytearray | dict[str, int]  # a file's bytes, or a folder's names

ROOT = 1
SYNC_S = 0.003  # A sync takes so long, so that an answer that does not wait for it comes first.
TRANSFER_BYTES_MAX = 1 << 20
BLOCKS = 1 << 20  # of 4 KiB, all free

# The FUSE protocol 7.31, from <linux/fuse.h>.
OPERATIONS = {
    1: "lookup", 3: "getattr", 4: "setattr", 9: "mkdir", 10: "unlink", 11: "unlink", 12: "rename", 14: "open",
    15: "read", 16: "write", 17: "statfs", 18: "release", 26: "init", 27: "open", 28: "readdir", 29: "release",
    35: "create", 43: "fallocate",
}  # fmt: skip
SYNCS, WITHOUT_REPLY = (20, 30), (2, 36, 42)
HEADER_BYTES = 40
BIG_WRITES, MAX_PAGES, SETS_SIZE, KEEP_CACHE = 1 << 5, 1 << 22, 1 << 3, 1 << 1
FALLOC_FL_KEEP_SIZE = 1
VALID_S = 24 * 3600
DIRECTORY_ENTRY_BYTES_MAX = 24 + 256


@dataclass(frozen=True, slots=True)
class RecordingDisk:
    """The file system at `path`, and the file with its changes."""

    path: Path
    record: Path

    @property
    def now(self) -> int:
        """The present *moment*: the size of the record."""
        return self.record.stat().st_size

    def changes(self) -> Iterator[tuple[int, Change]]:
        """Yield each change so far, with the moment before it."""
        with self.record.open("rb") as record:
            while record.peek(1):
                yield record.tell(), pickle.load(record)  # noqa: S301 - our own file


@contextmanager
def recording_disk(folder: Path, sync_s: float = SYNC_S) -> Iterator[RecordingDisk]:
    """Mount an empty file system below a folder."""
    disk = RecordingDisk(folder / "disk", folder / "record")
    disk.path.mkdir()
    with Path("/dev/fuse").open("r+b", buffering=0) as device, disk.record.open("wb") as record:
        options = f"fd={device.fileno()},rootmode={stat.S_IFDIR:o},user_id=0,group_id=0".encode()
        if ctypes.CDLL(None, use_errno=True).mount(b"recording-disk", bytes(disk.path), b"fuse", 0, options):
            raise OSError(ctypes.get_errno(), f"cannot mount FUSE: {os.strerror(ctypes.get_errno())}")
        server = subprocess.Popen([sys.executable, "-P", __file__, str(sync_s)], stdin=device, stdout=record)
    try:
        yield disk
    finally:
        server.kill()
        server.wait()
        subprocess.run(["umount", "--lazy", disk.path], check=True)  # noqa: S607 - root's PATH


def apply(content: Any, change: Change) -> None:
    """Make a change of bytes, of a size or of names in a `Content`."""
    match change:
        case "write", _, offset, data:
            content += bytes(max(0, offset - len(content)))
            content[offset : offset + len(data)] = data
        case "resize", _, size:
            content[size:] = bytes(max(0, size - len(content)))
        case "names", _, names:
            content.update(names)
            for name in [name for name, inode in names.items() if inode is None]:
                del content[name]


class _Server:
    """The server. Each of the `OPERATIONS` is a method that gets an inode and the request, and returns the reply."""

    def __init__(self, device: int, record: BinaryIO) -> None:
        self._device = device
        self._record = record
        self._contents: dict[int, Any] = {ROOT: {}}

    def run(self, sync_s: float) -> None:
        syncs: deque[tuple[float, int, int]] = deque()
        while True:
            while syncs and syncs[0][0] <= time.monotonic():
                _, request, inode = syncs.popleft()
                self._change("sync", inode)
                self._reply(request)
            if not select.select([self._device], [], [], max(0, syncs[0][0] - time.monotonic()) if syncs else None)[0]:
                continue
            message = os.read(self._device, TRANSFER_BYTES_MAX + 4096)
            code, request, inode = unpack_from("<4xIQQ", message)
            if code in SYNCS:
                syncs.append((time.monotonic() + sync_s, request, inode))
            elif code in OPERATIONS:
                try:
                    self._reply(request, getattr(self, f"_{OPERATIONS[code]}")(inode, message[HEADER_BYTES:]) or b"")
                except OSError as error:
                    self._reply(request, error=error.errno)
            elif code not in WITHOUT_REPLY:  # The kernel then does without it, and handles locks itself.
                self._reply(request, error=errno.ENOSYS)

    def _reply(self, request: int, body: bytes = b"", error: int = 0) -> None:
        with suppress(FileNotFoundError):  # The caller has been killed.
            os.write(self._device, pack("<IiQ", 16 + len(body), -error, request) + body)

    def _change(self, *change: Any) -> None:
        apply(self._contents[change[1]], change)
        self._record.write(pickle.dumps(change))
        self._record.flush()

    def _attributes(self, inode: int) -> bytes:
        size, is_folder = len(self._contents[inode]), isinstance(self._contents[inode], dict)
        mode = stat.S_IFDIR | 0o700 if is_folder else stat.S_IFREG | 0o600
        return pack("<3Q36x2I12xI4x", inode, size, (size + 511) // 512, mode, 1, 4096)

    def _entry(self, inode: int) -> bytes:
        return pack("<4Q8x", inode, 0, VALID_S, VALID_S) + self._attributes(inode)

    def _new(self, folder: int, name: bytes, content: Content) -> bytes:
        inode = len(self._contents) + 1
        self._contents[inode] = content
        self._change("new", inode, isinstance(content, dict))
        self._change("names", folder, {_names(name)[0]: inode})
        return self._entry(inode)

    def _check_empty(self, inode: int | None) -> None:
        if isinstance(content := self._contents.get(inode), dict) and content:
            raise OSError(errno.ENOTEMPTY, "")

    def _init(self, *_: object) -> bytes:
        flags, pages = BIG_WRITES | MAX_PAGES, TRANSFER_BYTES_MAX // 4096
        return pack("<4I2H2IH34x", 7, 31, 128 << 10, flags, 64, 64, TRANSFER_BYTES_MAX, 1, pages)

    def _statfs(self, *_: object) -> bytes:
        return pack("<5Q3I28x", *[BLOCKS] * 5, 4096, 255, 4096)

    def _lookup(self, folder: int, body: bytes) -> bytes:
        if (inode := self._contents[folder].get(_names(body)[0])) is None:
            raise OSError(errno.ENOENT, "")
        return self._entry(inode)

    def _getattr(self, inode: int, _: bytes) -> bytes:
        return pack("<Q8x", VALID_S) + self._attributes(inode)

    def _setattr(self, inode: int, body: bytes) -> bytes:
        fields, size = unpack_from("<I12xQ", body)
        if fields & SETS_SIZE:
            self._change("resize", inode, size)
        return self._getattr(inode, body)

    def _fallocate(self, inode: int, body: bytes) -> None:
        offset, size, mode = unpack_from("<8xQQI", body)
        if not mode & FALLOC_FL_KEEP_SIZE:
            self._change("resize", inode, max(len(self._contents[inode]), offset + size))

    def _mkdir(self, folder: int, body: bytes) -> bytes:
        return self._new(folder, body[8:], {})

    def _create(self, folder: int, body: bytes) -> bytes:
        return self._new(folder, body[16:], bytearray()) + pack("<8xI4x", KEEP_CACHE)

    def _open(self, inode: int, _: bytes) -> bytes:
        return pack("<8xI4x", 0 if isinstance(self._contents[inode], dict) else KEEP_CACHE)

    def _release(self, *_: object) -> None:
        pass

    def _unlink(self, folder: int, body: bytes) -> None:
        name = _names(body)[0]
        self._check_empty(self._contents[folder][name])
        self._change("names", folder, {name: None})

    def _rename(self, folder: int, body: bytes) -> None:
        (target,), (old, new, *_) = unpack_from("<Q", body), _names(body[8:])
        inode = self._contents[folder][old]
        self._check_empty(self._contents[target].get(new))
        if target == folder:
            self._change("names", folder, {old: None, new: inode})
        else:
            self._change("names", folder, {old: None})
            self._change("names", target, {new: inode})

    def _read(self, inode: int, body: bytes) -> bytes:
        offset, size = unpack_from("<8xQI", body)
        return bytes(self._contents[inode][offset : offset + size])

    def _write(self, inode: int, body: bytes) -> bytes:
        offset, size = unpack_from("<8xQI", body)
        self._change("write", inode, offset, body[40 : 40 + size])
        return pack("<I4x", size)

    def _readdir(self, folder: int, body: bytes) -> bytes:
        after, size = unpack_from("<8xQI", body)  # An entry's offset is its inode, which outlasts deletions.
        found = sorted((inode, name.encode()) for name, inode in self._contents[folder].items() if inode > after)
        return b"".join(
            pack("<QQI4x", inode, inode, len(name)) + name + bytes(-len(name) % 8)
            for inode, name in found[: size // DIRECTORY_ENTRY_BYTES_MAX]
        )


def _names(body: bytes) -> list[str]:
    return body.decode().split("\0")


if __name__ == "__main__":
    _Server(sys.stdin.fileno(), sys.stdout.buffer).run(float(sys.argv[1]))
