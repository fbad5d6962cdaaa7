"""Disks in image files, as fast as this machine's or with slow reads. They need root, loop devices and /dev/fuse.

A disk is a loop device with ext4, so the page cache, read-ahead and cgroups work as on a real one. A slow disk reaches
its image through a FUSE file system of one file, whose server delays each read. Run as a program, this is that server.
"""

import ctypes
import errno
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from struct import Struct
from tempfile import TemporaryDirectory

QUEUE_DEPTH = 32  # The slow disk serves this many requests at once, as a cloud volume does.
READ_AHEAD_KIB = 128  # Linux's default.
TRANSFER_BYTES_MAX = 1 << 20

# The FUSE protocol 7.31, from <linux/fuse.h>.
FORGET, GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT, INTERRUPT = 2, 3, 14, 15, 16, 18, 20, 26, 36
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1 << 0, 1 << 5, 1 << 15, 1 << 22
REQUEST = Struct("<4xIQ24x")  # operation, request ID
TRANSFER = Struct("<8xQI20x")  # offset, size
REPLY = Struct("<IiQ")  # length, error, request ID
INIT_REPLY = Struct("<III I HH II H 34x")  # version (two), read-ahead, flags, queue (two), write size, time unit, pages
ATTRIBUTES_REPLY = Struct("<Q8x QQ 44x II 20x")  # seconds of validity, inode, size, mode, links
OPEN_REPLY = bytes(16)
FILE_MODE = 0o100600


def create_image(image: Path, size_bytes: int) -> None:
    """Create a sparse file with an empty file system."""
    with image.open("wb") as file:
        file.truncate(size_bytes)
    _run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_itable_init=0", image)


@contextmanager
def mounted(image: Path, read_delay_s: float = 0, read_ahead_kib: int = READ_AHEAD_KIB) -> Iterator[Path]:
    """Mount an image, and return where. Nothing of it is cached at first."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="rewind-disk-")))
        folder.chmod(0o755)
        if read_delay_s:
            image = stack.enter_context(_delayed(image, folder / "image", read_delay_s))
        # Direct I/O lets reads overlap, and keeps a second copy of the pages out of the cache.
        device = _run("losetup", "--find", "--show", "--direct-io=on", image)
        stack.callback(_run, "losetup", "--detach", device)
        _run("blockdev", "--setra", 2 * read_ahead_kib, device)
        (folder / "disk").mkdir()
        stack.callback((folder / "disk").rmdir)  # This also unmounts the copies in mount namespaces made meanwhile.
        _run("mount", "-o", "noatime", device, folder / "disk")
        stack.callback(_run, "umount", "--lazy", folder / "disk")
        yield folder / "disk"


@contextmanager
def _delayed(image: Path, file: Path, delay_s: float) -> Iterator[Path]:
    """Show an image as another file, whose reads are slow. The server exits when the last user has let go of it."""
    file.touch()
    with Path("/dev/fuse").open("r+b", buffering=0) as device:
        options = f"fd={device.fileno()},rootmode={FILE_MODE:o},user_id=0,group_id=0".encode()
        if ctypes.CDLL(None, use_errno=True).mount(b"slow-disk", bytes(file), b"fuse", 0, options):
            raise OSError(ctypes.get_errno(), f"cannot mount FUSE: {os.strerror(ctypes.get_errno())}")
        command = [sys.executable, "-P", __file__, str(image), str(delay_s)]
        server = subprocess.Popen(command, stdin=device, start_new_session=True)
    try:
        yield file
    finally:
        _run("umount", "--lazy", file)
        file.unlink()
        server.wait()


def _run(*command: object) -> str:
    words = list(map(str, command))
    result = subprocess.run(words, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{' '.join(words)} has failed, and it needs root: {result.stderr.strip()}")
    return result.stdout.strip()


def _serve(device: int, image: int, delay_s: float) -> None:
    """Answer one request after the other, until the file is unmounted."""
    buffer = memoryview(bytearray(TRANSFER_BYTES_MAX + 4096))
    while True:
        try:
            length = os.readv(device, [buffer])
        except OSError:
            return
        operation, request = REQUEST.unpack_from(buffer)
        if operation in (FORGET, INTERRUPT):  # These have no reply.
            continue
        try:
            error, body = 0, _answer(image, operation, buffer[REQUEST.size : length], delay_s)
        except OSError as failure:
            error, body = failure.errno or errno.EIO, b""
        with suppress(OSError):  # The file was unmounted meanwhile.
            os.writev(device, [REPLY.pack(REPLY.size + len(body), -error, request), body])


def _answer(image: int, operation: int, body: memoryview, delay_s: float) -> bytes:
    if operation == READ:
        offset, size = TRANSFER.unpack_from(body)
        time.sleep(delay_s)
        return os.pread(image, size, offset)
    if operation == WRITE:
        offset, _ = TRANSFER.unpack_from(body)
        return os.pwrite(image, body[TRANSFER.size :], offset).to_bytes(8, "little")
    if operation == INIT:
        flags, queued = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES, 1024
        return INIT_REPLY.pack(7, 31, 0, flags, queued, queued, TRANSFER_BYTES_MAX, 1, TRANSFER_BYTES_MAX // 4096)
    if operation == GETATTR:
        return ATTRIBUTES_REPLY.pack(24 * 3600, 1, os.fstat(image).st_size, FILE_MODE, 1)
    if operation == FSYNC:
        os.fdatasync(image)
    elif operation not in (OPEN, RELEASE):
        raise OSError(errno.ENOSYS, "the kernel does without this operation")
    return OPEN_REPLY if operation == OPEN else b""


if __name__ == "__main__":
    served = sys.stdin.fileno(), os.open(sys.argv[1], os.O_RDWR), float(sys.argv[2])
    for _ in range(QUEUE_DEPTH):
        threading.Thread(target=_serve, args=served).start()
