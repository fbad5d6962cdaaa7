"""Full leaf pages in the middle of an LMDB table.

LMDB fills its pages only when rows are appended to a table. Elsewhere it splits a full page, and leaves both parts
partly empty. But when a third row follows two that take half a page each, the first stays alone on its page. So a
*placeholder* of that size is written under the first key of each future page. The real rows then find their pages
ready, and none is split. Only the use of space depends on this behaviour of LMDB, and not the table's contents.
"""

from collections.abc import Iterable, Iterator, Sequence

from rewind_node.storage.base.tables import Pair

NODE_HEADER_BYTES = 8  # LMDB calls a row on a leaf page a node.
POINTER_BYTES = 2  # A page's header has one for each node.
PAGE_NUMBER_BYTES = 8  # A node has this in place of a value that gets pages of its own.


def leaf_sizes(rows: Iterable[Pair], page_value_bytes: int) -> list[int]:
    """Return how much of a leaf page each row takes. Compaction asks that of every row, so there is no call for one."""
    pair_bytes_max = _inline_bytes_max(b"", page_value_bytes)
    sizes = [
        size if (size := len(key) + len(value)) <= pair_bytes_max else len(key) + PAGE_NUMBER_BYTES
        for key, value in rows
    ]
    return [NODE_HEADER_BYTES + size + size % 2 + POINTER_BYTES for size in sizes]


def full_pages(rows: Sequence[Pair], page_value_bytes: int) -> Iterator[list[Pair]]:
    """Divide consecutive rows among as few leaf pages as possible."""
    page: list[Pair] = []
    left_bytes = page_value_bytes
    for row, size in zip(rows, leaf_sizes(rows, page_value_bytes), strict=True):
        if size > left_bytes:
            yield page
            page, left_bytes = [], page_value_bytes
        page.append(row)
        left_bytes -= size
    if page:
        yield page


def placeholders(pages: list[list[Pair]], page_value_bytes: int) -> list[Pair]:
    """Return a placeholder for each page. The last page gets two, which separates it from the one before."""
    rows = [page[0] for page in pages] + pages[-1][1:2]
    return [(key, bytes(_inline_bytes_max(key, page_value_bytes))) for key, _ in rows]


def _inline_bytes_max(key: bytes, page_value_bytes: int) -> int:
    return page_value_bytes // 2 - POINTER_BYTES - NODE_HEADER_BYTES - len(key)
