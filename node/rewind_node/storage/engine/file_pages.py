"""The pages of LMDB's file in the kernel's page cache: which of them a lookup lacks, and how they are requested.

The native module follows a key through the tree of LMDB's last commit, in a memory map of its own, and asks `mincore`
about each page before it reads it. The pages that the open transaction has changed since are in memory anyway.
"""

import mmap
import os
import resource
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any

from rewind_cluster.fast import NATIVE
from rewind_node.storage.base.page_cache import Pages


class FilePages(Pages):
    """The pages of the file that is open. `find_root` returns the number of a table's root page in the last commit."""

    can_predict = NATIVE is not None
    now = staticmethod(monotonic)

    def __init__(self, find_root: Callable[[str], int]) -> None:
        self._find_root = find_root
        self._roots: dict[str, int] = {}
        self._descriptor: int | None = None
        self._trees: Any = None  # It holds the only reference to the map, which is made on demand.

    def open(self, file: Path, page_bytes: int) -> None:
        """Start to use a file, in place of the previous one."""
        self.close()
        self._descriptor, self.page_bytes = os.open(file, os.O_RDONLY), page_bytes

    def close(self) -> None:
        """Close the map and the descriptor. Either would keep the erased bytes of a replaced file on the disk."""
        self.committed()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def committed(self) -> None:
        """Drop the roots and the map, because a commit of LMDB moves the former and may outgrow the latter."""
        self._roots.clear()
        self._trees = None

    def major_faults(self) -> int:
        """Return how often this thread has waited for a page."""
        return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt

    def missing(self, table: str, key: bytes, count: int, reverse: bool) -> tuple[bytes | None, list[int]]:
        """Return the last key of `count` rows from `key` on, or None if there are fewer, and their missing pages."""
        if (trees := self._trees or self._map()) is None:
            return None, []
        root = self._roots.get(table) or self._roots.setdefault(table, self._find_root(table))
        found: tuple[bytes | None, list[int]] = trees.missing(root, key, count, reverse)
        return found

    def missing_ahead(self, table: str, key: bytes, count: int) -> list[int]:
        """Return missing pages of about `count` rows after a cached one, also those beyond the first."""
        trees, root = self.tree(table)
        return [] if trees is None else trees.missing_ahead(root, key, count)

    def tree(self, table: str) -> tuple[Any, int]:
        """Return the native object that answers `missing`, if there is one, and a table's root page in it."""
        return (self._trees, self._roots[table]) if table in self._roots else (None, 0)

    def is_cached(self, page: int) -> bool:
        """Return whether a page is in memory, or True if that is unknown."""
        return (trees := self._trees or self._map()) is None or bool(trees.is_cached(page))

    def request(self, pages: range) -> None:
        """Start to read pages into memory, and return at once."""
        assert self._descriptor is not None
        size = self.page_bytes
        try:
            os.posix_fadvise(self._descriptor, pages.start * size, len(pages) * size, os.POSIX_FADV_WILLNEED)
        except OSError:
            return  # The request then times out.

    def _map(self) -> Any:
        if NATIVE is not None and self._descriptor is not None:
            with suppress(OSError):  # The process is out of descriptors or address space, so the time budget must do.
                mapped = mmap.mmap(self._descriptor, 0, prot=mmap.PROT_READ)
                mapped.madvise(mmap.MADV_RANDOM)
                self._trees = NATIVE.PageTrees(mapped, self.page_bytes)
        return self._trees
