"""A truncation check for an LMDB file that is shorter than its header says: whether every page in use is there.

LMDB memory-maps its file, so reading a missing page kills the process with SIGBUS. A short file is not necessarily
corrupt: trailing pages that a transaction allocated and freed were never written. So this module reads the file and
looks for the missing pages in the free list. Only if one is not there does it walk the tables' pages, which can take
hours for a large store.

LMDB's `mdb.c` documents the page format under "Page structure"; a *node* there is one item of a page. Each line below
lists the fields of one structure that are needed to follow references, each as "offset name size", in bytes:

    page   0 number 8, 10 flags 2, 12 end of the offsets 2, 16 offsets of the nodes, 2 each
    node   0 low 2, 2 high 2, 4 flags 2, 6 length of the key 2, 8 key, data
    meta   a page; 16 magic 4, 40 free pages' table, 88 main table, 136 last page 8, 144 transaction 8
    table  40 root 8
    free   the data of a node of the free list; 0 count 8, 8 page numbers, 8 each
"""

import os
from collections.abc import Iterator
from pathlib import Path
from struct import Struct, error, unpack_from

PAGE_HEADER_BYTES = 16
PAGE_HEAD = Struct("<10xHH")
NODE = Struct("<HHHH")
NUMBER = Struct("<Q")
META_ROOTS = (40 + 40, 88 + 40)
META_LAST_PAGE = 136
META_TRANSACTION = 144
TABLE_ROOT = 40
NO_PAGE = (1 << 64) - 1
BRANCH = 0x01  # Page flag: the page's nodes point to other pages.
LEAF = 0x02  # Page flag: the page's nodes hold data.
OVERFLOW = 0x01  # Node flag: the node's data is on separate pages.
TABLE = 0x02  # Node flag: the node's data describes a table.


def holds_all_pages(file: Path, page_bytes: int) -> bool:
    """Return whether every page that the newest transaction uses lies within the file."""
    descriptor = os.open(file, os.O_RDONLY)
    try:
        return _Walk(descriptor, page_bytes).holds_all_pages()
    except error, IndexError:  # A page is malformed.
        return False
    finally:
        os.close(descriptor)


class _Walk:
    """One walk over the pages in use."""

    def __init__(self, descriptor: int, page_bytes: int) -> None:
        self._descriptor = descriptor
        self._page_bytes = page_bytes
        self._page_count = os.fstat(descriptor).st_size // page_bytes
        self._free_and_missing: set[int] = set()

    def holds_all_pages(self) -> bool:
        metas = (self._page(0), self._page(1))
        newest = max(metas, key=lambda meta: NUMBER.unpack_from(meta, META_TRANSACTION))
        free_root, main_root, last = (NUMBER.unpack_from(newest, at)[0] for at in (*META_ROOTS, META_LAST_PAGE))
        if not self._stays_in_file(free_root, is_free_list=True):
            return False
        free_count = sum(number <= last for number in self._free_and_missing)
        return free_count == last + 1 - self._page_count or self._stays_in_file(main_root, is_free_list=False)

    def _stays_in_file(self, root: int, *, is_free_list: bool) -> bool:
        to_visit = [root]
        for _ in range(self._page_count):  # More steps would mean a cycle.
            if not to_visit:
                return True
            number = to_visit.pop()
            if number == NO_PAGE:
                continue
            if number >= self._page_count:
                return False
            to_visit.extend(self._referenced_pages(self._page(number), is_free_list=is_free_list))
        return not to_visit

    def _page(self, number: int) -> bytes:
        return os.pread(self._descriptor, self._page_bytes, number * self._page_bytes)

    def _referenced_pages(self, page: bytes, *, is_free_list: bool) -> Iterator[int]:
        """Yield the numbers of the pages that a page refers to, and note those that it lists as free."""
        flags, end = PAGE_HEAD.unpack_from(page)
        if not flags & (BRANCH | LEAF):
            # The page is of an unexpected kind, so fail the check with a number beyond the file.
            yield self._page_count
            return
        for offset in unpack_from(f"<{(end - PAGE_HEADER_BYTES) // 2}H", page, PAGE_HEADER_BYTES):
            low, high, node_flags, key_bytes = NODE.unpack_from(page, offset)
            data = offset + NODE.size + key_bytes
            if flags & BRANCH:
                # In a branch page, these three fields together are the child's page number.
                yield low | high << 16 | node_flags << 32
            elif node_flags & TABLE:
                yield NUMBER.unpack_from(page, data + TABLE_ROOT)[0]
            elif node_flags & OVERFLOW:
                # Here `low` and `high` are the data's size. Its pages are contiguous and refer to no others, so only
                # the last one is checked, and it is yielded only to fail the check.
                more_pages = (PAGE_HEADER_BYTES + (low | high << 16) - 1) // self._page_bytes
                (first,) = NUMBER.unpack_from(page, data)
                if first + more_pages >= self._page_count:
                    yield first + more_pages
                elif is_free_list:
                    start = first * self._page_bytes + PAGE_HEADER_BYTES
                    self._note_free(os.pread(self._descriptor, low | high << 16, start))
            elif is_free_list:
                self._note_free(page[data:])

    def _note_free(self, data: bytes) -> None:
        numbers = unpack_from(f"<{NUMBER.unpack_from(data)[0]}Q", data, NUMBER.size)
        self._free_and_missing.update(number for number in numbers if number >= self._page_count)
