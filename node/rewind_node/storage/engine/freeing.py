"""Freeing: how a deleted database file gives its blocks back, without a stall of this node or of others on its disk.

A large file that is closed at once stalls them in two ways. On a file system that is mounted with `discard`, it keeps
the disk busy with extents of 128 MiB, for each of which every sync waits. And while its map is removed, which takes 20
to 60 ms for each GB that was read, no thread of the process can get new memory.

So a thread first shortens the file in slices, which also unmaps them, and only then closes it. What is left when the
process exits is freed at once. A program that has the file open finds it cut short. A file that still has a name, such
as a hard link in a copy, is left whole.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread
from time import monotonic, sleep

from rewind_node.storage.engine.lmdb_reader import DATA_FILE

SLICE_BYTES = 4 << 20  # A disk discards so much in a few milliseconds, for which each sync may have to wait.

_left_bytes: dict[Thread, int] = {}  # the size of each thread's file


def delete_in_background(folder: Path) -> None:
    """Delete the folder of a database that is not open, if it exists, and free its file in the background."""
    descriptor = None
    with suppress(OSError):
        descriptor = os.open(folder / DATA_FILE, os.O_WRONLY)
    shutil.rmtree(folder, ignore_errors=True)
    if descriptor is not None:
        free_in_background(descriptor)


def free_in_background(descriptor: int, close: Callable[[], object] = lambda: None) -> None:
    """Free a deleted file that nothing reads any more, and take its descriptor. `close` must drop the other uses."""

    def free() -> None:
        try:
            with suppress(OSError):  # Closing frees the rest.
                for size in range(_left_bytes[thread] - SLICE_BYTES, SLICE_BYTES, -SLICE_BYTES):
                    began_s = monotonic()
                    os.ftruncate(descriptor, size)
                    _left_bytes[thread] = size
                    sleep(monotonic() - began_s)
            close()
        finally:
            # Only now can a new file get this one's inode number, by which LMDB's binding knows an open file.
            os.close(descriptor)
            del _left_bytes[thread]

    status, thread = os.fstat(descriptor), Thread(target=free, name="free-file", daemon=True)
    _left_bytes[thread] = 0 if status.st_nlink else status.st_size
    thread.start()


def left_bytes() -> int:
    """Return how much disk space is about to become free."""
    return sum(_left_bytes.copy().values())


def wait_until_freed() -> None:
    """Wait until all deleted files are closed."""
    for thread in _left_bytes.copy():
        thread.join()
