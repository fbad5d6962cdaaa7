"""A database's memory map, released in slices: before a larger one replaces it, and in a sweep of `file_pages`.

LMDB unmaps the old map in the calling thread, which takes 20 to 60 ms for each GB that was read through it. For a large
store that would cost an election. Most of that time goes into the page tables, which `madvise` can empty beforehand.
The pages stay in the page cache, and a read maps them again.
"""

import ctypes
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

SLICE_BYTES = 64 << 20  # This takes some milliseconds. The map's last quarter lasts for all slices at 16 MiB a commit.
MAPS = Path("/proc/self/maps")  # See proc_pid_maps(5). Neither LMDB nor its binding tells a map's address.


def release_in_slices(file: Path, map_bytes: int) -> Iterator[bool]:
    """Release one slice of a file's map at each step, and leave the last one. Drop the iterator when the map goes."""
    if map_bytes <= SLICE_BYTES or (address := _address_of(file, map_bytes)) is None:
        return
    madvise = ctypes.CDLL(None).madvise
    for start in range(address, address + map_bytes - SLICE_BYTES, SLICE_BYTES):
        madvise(ctypes.c_void_p(start), ctypes.c_size_t(SLICE_BYTES), mmap.MADV_DONTNEED)
        yield True


def _address_of(file: Path, map_bytes: int) -> int | None:
    """Return the address of a file's only map of a size, or None. Another map could go, and memory take its place."""
    try:
        lines, name = MAPS.read_bytes().splitlines(), os.fsencode(file.resolve())
    except OSError:
        return None
    spans = (line.split()[0].split(b"-") for line in lines if line.split(maxsplit=5)[5:] == [name])
    found = {int(start, 16) for start, stop in spans if int(stop, 16) - int(start, 16) == map_bytes}
    return found.pop() if len(found) == 1 else None
