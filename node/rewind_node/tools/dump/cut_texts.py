"""The search for a text that is cut between two pieces of a large entry; see `rewind_node.storage.log.log_pieces`.

A cut text is a piece that ends with its first part, and the entry's next piece, which begins with the rest. The two can
lie anywhere in the files. So each such end and beginning is noted as a `_Cut`, and a cut that has both is a match.

A first piece does not name its partition, so the partition is ignored at its end. That can only add a match, and only
if entries of two partitions have the same index and fitting parts.
"""

import re
from array import array
from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

from rewind_node.storage.engine.lmdb_pages import PAGE_HEADER_BYTES
from rewind_node.storage.log.log_end import index_of
from rewind_node.storage.log.log_pieces import KEY, PIECE_BYTES, size_of

PAGE_SIZES = frozenset(4096 << power for power in range(5))  # Kernels have pages of 4 to 64 KiB.
_PAGE = Struct("<Q2xH")  # A page's number and flags.
_OVERFLOW_PAGE = 0x04  # Page flag: the page holds one large value.
# Each pattern consumes one byte, because something that only looks like a row's head may overlap a real one. Its first
# group is the value's size, and its second marks the value's start.
# The head of a row on a leaf page has its size in four bytes, flags, the key's length, and the key.
_FURTHER_IN_LEAF = re.compile(rb"\x0c(?<=(..)\0\0\0\0.)(?=\0.{12}())", re.DOTALL)
_FIRST_IN_LEAF = re.compile(rb"\x08(?<=(\xf0\x0f)\0\0\0\0.)(?=\0.{8}())", re.DOTALL)
# In the journal's msgpack a row is the key's length, the key, and the value's size in one byte or two.
_IN_JOURNAL = re.compile(rb"\xc4(?=(?:\x0c.{12}|\x08.{8})[\xc4\xc5]((?<=\xc4).|(?<=\xc5)..)())", re.DOTALL)
_ROW_HEADS = ((_FURTHER_IN_LEAF, Struct("<H")), (_FIRST_IN_LEAF, Struct("<H")), (_IN_JOURNAL, Struct(">H")))
# A page does not say where its value ends. A piece's key there begins with a partition and an index below 2^40.
_KEYS = re.compile(rb"(?=((?:[\1-\4].|\0[^\0])\0\0\0.{7}))", re.DOTALL)


class Place(NamedTuple):
    """Where a text was found. The `offset` of a compressed one is that of its frame."""

    file: str
    offset: int
    compressed: bool


class _Cut(NamedTuple):
    """A part of the text at the boundary before a further piece. `length` bytes of the text precede that boundary."""

    partition: int  # 0 after a first piece
    entry_index: int
    piece_number: int
    length: int


def plain_values(chunk: bytes, offset: int, size: int) -> Iterator[tuple[int, bytes]]:
    """Yield the uncompressed values that may be pieces and begin in a chunk's first `size` bytes, with their starts.

    `offset` is the chunk's in its file. A value on a page of its own comes with the rest of that page.
    """
    for start in range(0, min(size, len(chunk) - _PAGE.size), min(PAGE_SIZES)):
        number, flags = _PAGE.unpack_from(chunk, start)
        if flags == _OVERFLOW_PAGE and number and (page_bytes := (offset + start) // number) in PAGE_SIZES:
            yield start + PAGE_HEADER_BYTES, chunk[start + PAGE_HEADER_BYTES : start + page_bytes]
    for pattern, length in _ROW_HEADS:
        for found in pattern.finditer(chunk):
            if found.start() < size:
                start = found.end(2)
                yield start, chunk[start : start + length.unpack(found[1].rjust(length.size, b"\0"))[0]]


class CutTexts:
    """The parts of one text at the boundaries of pieces.

    One part of a cut text is at least half of it. Such parts are rare, and are kept with their places. The short ones
    are common, so only their hashes are kept, which take eight bytes each.
    """

    def __init__(self, text: bytes) -> None:
        self._length = len(text)
        self._beginnings = tuple(text[:length] for length in range(1, len(text)))
        self._rests = tuple(text[length:] for length in range(1, len(text)))
        self._long: list[tuple[int, Place]] = []
        self._short = array("q")

    def add(self, value: bytes, file: str, offset: int, *, is_compressed: bool) -> None:
        """Note the parts at both ends of a stored value, which need not be a piece."""
        for cut, at, is_long in (*self._at_end(value), *self._at_start(value)):
            if is_long:
                self._long.append((hash(cut), Place(file, offset if is_compressed else offset + at, is_compressed)))
            else:
                self._short.append(hash(cut))

    def matches(self) -> Iterator[Place]:
        """Yield the place of each long part whose short one was found too."""
        completed = {cut for cut, _ in self._long}.intersection(self._short)
        return (place for cut, place in self._long if cut in completed)

    def _at_end(self, value: bytes) -> Iterator[tuple[_Cut, int, bool]]:
        if len(value) < PIECE_BYTES:  # It is a whole entry, or the last piece.
            return
        ends = [(len(value) - KEY.size, *KEY.unpack(value[-KEY.size :]))]  # each with its piece's key
        if size_of(value[:PIECE_BYTES]) > PIECE_BYTES:
            ends.append((PIECE_BYTES, 0, index_of(value), -1))
        for end, partition, index, number in ends:
            for part in self._beginnings if value.endswith(self._beginnings, 0, end) else ():
                if value.endswith(part, 0, end):
                    yield _Cut(partition, index, number + 1, len(part)), end - len(part), 2 * len(part) >= self._length

    def _at_start(self, value: bytes) -> Iterator[tuple[_Cut, int, bool]]:
        for part in self._rests if value.startswith(self._rests) else ():
            if value.startswith(part):
                keys = _KEYS.findall(value) if len(value) >= PIECE_BYTES else [value[-KEY.size :].rjust(KEY.size)]
                for partition, index, number in map(KEY.unpack, keys):
                    cut = _Cut(partition if number else 0, index, number, self._length - len(part))
                    yield cut, 0, 2 * len(part) > self._length
