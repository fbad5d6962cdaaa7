"""The nodes' disks and their faults.

    LoopDisk    an ext4 of its own in a file, mounted through a loop device: fills, freezes, loses what was not synced
    MemoryDisk  a small tmpfs: fills
    PlainDisk   a directory, for machines that cannot mount

A power cut is `EXT4_IOC_SHUTDOWN` without flushing the journal: nothing reaches the device afterwards, and the next
mount shows only what was durable. On any disk, a stopped node's data file can have bits flipped or be truncated.
"""

import errno
import fcntl
import os
import shutil
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from chaos.commands import CommandError, run, try_all
from rewind_node.tools.dump.search import contents

DISK_BYTES = 384 << 20  # a run of some minutes writes 100 MB on each node
EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSHING = struct.pack("=I", 2)
FILLER = "filler"
DATA_FILE = Path("shard-0") / "data.mdb"
LOST_AND_FOUND = "lost+found"  # ext4's own
RESTORE_S = 20.0
POLL_S = 0.1


class PlainDisk:
    """A directory at `path`."""

    kind = "plain"

    def __init__(self, path: Path) -> None:
        self.path = path

    def attach(self) -> None:
        """Make it usable."""
        self.path.mkdir(parents=True, exist_ok=True)

    def detach(self) -> None:
        """Release the disk. No process may still use it."""

    def thaw(self) -> None:
        """Resume writes, if they are frozen."""

    @property
    def data_file(self) -> Path:
        """The path of the node's LMDB file."""
        return self.path / DATA_FILE

    def empty(self) -> None:
        """Delete the node's files. No process may use them."""
        for path in self.path.iterdir():
            if not path.is_dir():
                path.unlink()
            elif path.name != LOST_AND_FOUND:
                shutil.rmtree(path)

    # A full disk.

    def fill(self, left_bytes: int) -> None:
        """Fill the disk until only `left_bytes` are free."""
        status = os.statvfs(self.path)
        taken_bytes = status.f_bavail * status.f_frsize - left_bytes
        if taken_bytes > 0:
            with (self.path / FILLER).open("wb") as file, _unless_full():
                os.posix_fallocate(file.fileno(), 0, taken_bytes)

    def free(self) -> None:
        """Free the space durably, so that a later power cut does not bring the filler back."""
        (self.path / FILLER).unlink(missing_ok=True)
        directory = os.open(self.path, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    # Corruption, while the node is down.

    def flip_bits(self, random: Random, count: int, marker: bytes) -> list[int]:
        """Flip bits and return their offsets: most near a `marker`, the others anywhere after the first two pages."""
        data = bytearray(self.data_file.read_bytes())
        marked = find_all(data, marker)
        marked += [each.offset for each in contents(self.data_file) if each.is_compressed and marker in each.data]
        offsets = []
        for _ in range(count):
            if marked and random.random() < 0.8:
                offset = random.choice(marked) + random.randrange(-100, 150)
            else:
                offset = random.randrange(2 * os.sysconf("SC_PAGESIZE"), len(data))
            if 0 <= offset < len(data):
                data[offset] ^= 1 << random.randrange(8)
                offsets.append(offset)
        self.replace_data(data)
        return offsets

    def replace_data(self, data: bytes | bytearray) -> None:
        """Write the data file durably, so that a later power cut does not empty it."""
        with self.data_file.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())

    def truncate(self, share: float) -> int:
        """Truncate the data file to a fraction of its length, and return the new length."""
        length = int(self.data_file.stat().st_size * share)
        os.truncate(self.data_file, length)
        return length


class MemoryDisk(PlainDisk):
    """A small file system in memory."""

    kind = "tmpfs"

    def attach(self) -> None:
        """Mount it."""
        super().attach()
        run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "rewind-chaos", str(self.path))

    def detach(self) -> None:
        """Unmount it, which discards its contents."""
        try_all(["umount", str(self.path)])


class LoopDisk(PlainDisk):
    """An ext4 in the file `image`."""

    kind = "ext4"

    def __init__(self, path: Path, image: Path) -> None:
        super().__init__(path)
        self._image = image
        self.frozen = False

    def attach(self) -> None:
        """Mount it; the first time, make it."""
        super().attach()
        if not self._image.exists():
            with self._image.open("wb") as file:
                file.truncate(DISK_BYTES)
            run("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "lazy_itable_init=0", str(self._image))
        run("mount", "-o", "loop", str(self._image), str(self.path))

    def detach(self) -> None:
        """Unmount it."""
        self.thaw()
        try_all(["umount", str(self.path)])

    def cut_power(self) -> None:
        """Stop all writes to the device, and lose those that were not synced."""
        directory = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSHING)
        finally:
            os.close(directory)

    def restore_power(self) -> None:
        """Remount the disk with what was durable. No process may still use it.

        A new mount namespace, such as that of `ip netns exec`, copies all mounts. While the copy exists, a remount gets
        the file system that was shut down, so this retries.
        """
        give_up = time.monotonic() + RESTORE_S
        while True:
            run("umount", str(self.path))
            self.attach()
            if self._has_power():
                return
            if time.monotonic() > give_up:
                raise CommandError(f"{self.path} is still mounted somewhere, {RESTORE_S:.0f} s after its power cut")
            time.sleep(POLL_S)

    def _has_power(self) -> bool:
        probe = self.path / "probe"
        try:
            with _unless_full():
                probe.touch()
            probe.unlink(missing_ok=True)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return False
        return True

    def freeze(self) -> None:
        """Block all writes."""
        run("fsfreeze", "--freeze", str(self.path))
        self.frozen = True

    def thaw(self) -> None:
        """Resume writes."""
        if self.frozen:
            run("fsfreeze", "--unfreeze", str(self.path))
            self.frozen = False


@contextmanager
def _unless_full() -> Iterator[None]:
    """Ignore `ENOSPC`: the node writes too, and may have filled the disk already."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise


def find_all(data: bytes | bytearray, marker: bytes) -> list[int]:
    """Return the offsets of all occurrences of a marker."""
    offsets, at = [], data.find(marker)
    while at >= 0:
        offsets.append(at)
        at = data.find(marker, at + 1)
    return offsets


def why_no_memory_disk(directory: Path) -> str:
    """Return why tmpfs cannot be mounted here, or ""."""
    return _why_not(MemoryDisk(directory / "try-tmpfs"))


def why_no_loop_disk(directory: Path) -> str:
    """Try a power cut in a directory. Return why it does not work on this machine, or ""."""
    disk = LoopDisk(directory / "try-ext4", directory / "try.img")
    complaint = _why_not(disk)
    if complaint:
        return complaint
    try:
        disk.attach()
        disk.freeze()
        disk.thaw()
        (disk.path / "unsynced").write_bytes(b"gone")
        disk.cut_power()
        disk.restore_power()
        return "an unsynced file survives a power cut" if (disk.path / "unsynced").exists() else ""
    except (CommandError, OSError) as error:
        return str(error)
    finally:
        disk.detach()


def _why_not(disk: PlainDisk) -> str:
    try:
        disk.attach()
    except CommandError as error:
        return str(error)
    disk.detach()
    return ""


def clean(directory: Path) -> None:
    """Unmount whatever is mounted below a directory, frozen or not, and detach its loop devices."""
    below = f"{directory}/"
    mounted = [line.split()[1] for line in Path("/proc/mounts").read_text().splitlines()]
    for path in reversed([path for path in mounted if path == str(directory) or path.startswith(below)]):
        try_all(["fsfreeze", "--unfreeze", path], ["umount", "--lazy", path])
    listed = subprocess.run(["losetup", "--list", "--noheadings", "--output", "NAME,BACK-FILE"],  # noqa: S607 - root's
                            capture_output=True, text=True, check=False)  # fmt: skip
    for line in listed.stdout.splitlines():
        device, _, image = line.partition(" ")
        if image.strip().startswith(below):
            try_all(["losetup", "--detach", device])
