"""Compression of the rows that hold log entries, between an engine's interface and its storage.

A compressed value is one zstd frame (RFC 8878) followed by `FF FF`. No plain value looks like that: an entry begins
with its kind, and a piece ends with its number, which is far lower. So both forms can be mixed freely, and a reader
needs to know neither the setting nor the data format.

Small rows shrink only with a dictionary. All frames use one that is part of the format; see `node/make_dictionary.py`.

Frames have no checksum, because the entry's own cover the decompressed bytes. A value that cannot be decompressed is
returned as it is, and fails those like any other corrupt row, so it needs no repair of its own.

A frame is decompressed and compared before it is stored, because a bug of the library would corrupt all replicas alike.
If it differs, the row stays plain. No other kind of frame header is opened, so a flipped bit can claim 65,791 bytes at
most.

A row stays plain unless compression saves an eighth of its room. Single events of 50 bytes shrink to about 0.85. A row
of more than half a page counts as a whole one, so an append of over 4 KiB gains only if it shrinks to under half.
Reading one event of a large batch needs the whole batch, and takes up to three times as long. The checks for room and
the sizes in the status use the ratio of a sample.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from hashlib import sha256
from pathlib import Path

import structlog
import zstandard
from zstandard import ZstdCompressionDict, ZstdCompressionParameters, ZstdCompressor, ZstdDecompressor, ZstdError

from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.base.layout import LOG_PREFIX, PIECES

_Pair = tuple[bytes, bytes]  # as in `tables`, which imports this module

DICTIONARY_FILE = Path(__file__).with_name("rows.zdict")
DICTIONARY_SHA256 = "2d7ec792bb73a9440121e1d316242883dfdb009406b8e5e7d60658837525b049"
# The names of the tables begin with these. Indexes stay plain: they are small, and every command searches them.
COMPRESSED_TABLES = (LOG_PREFIX, PIECES)
MAGIC = zstandard.FRAME_HEADER
FIRST_BYTE = MAGIC[0]  # Readers test it before they call `decode`, so that plain rows cost them no call.
# These two headers give the plain size in one or two bytes, so not even a corrupt frame can claim more than 65,791.
FRAME_STARTS = (MAGIC + b"\x20", MAGIC + b"\x60")
TRAILER = b"\xff\xff"
PLAIN_BYTES_MAX = 1 << 16  # Only whole entries of data format 3 are larger.
RATIO_MAX = 7 / 8  # A new row that shrinks less is not worth the time of each later read.
ROW_OVERHEAD_BYTES = 22  # LMDB's header and pointer for a row, and the longest key of these tables.
# Rows that do not shrink are tried ever more seldom: after so many in a row, one more is skipped between two tries.
# Otherwise random bytes would be appended more slowly.
MISSES_PER_SKIP = 16
SKIPS_MAX = 31


@cache
def dictionary() -> bytes:
    """Return the dictionary, or raise `StorageFailedError`. With another one, all frames would seem corrupt."""
    with suppress(OSError):
        if sha256(data := DICTIONARY_FILE.read_bytes()).hexdigest() == DICTIONARY_SHA256:
            return data
    raise StorageFailedError(f"{DICTIONARY_FILE} is unreadable or has been changed; install Rewind again")


class _Contexts(threading.local):
    """The library's contexts, made on demand. They are not thread-safe, and each `MemoryCluster` has a thread."""

    @cached_property
    def compress(self) -> Callable[[bytes], bytes]:
        # The next better strategy takes twice the time for 1 % less. Short matches find the dictionary's words.
        parameters = ZstdCompressionParameters(
            strategy=zstandard.STRATEGY_FAST, min_match=4, window_log=17, hash_log=13, chain_log=12, search_log=1,
            write_content_size=True, write_checksum=False, write_dict_id=False,
        )  # fmt: skip
        prepared = ZstdCompressionDict(dictionary())
        prepared.precompute_compress(compression_params=parameters)
        return ZstdCompressor(dict_data=prepared, compression_params=parameters).compress

    @cached_property
    def decompress(self) -> Callable[..., bytes]:
        return ZstdDecompressor(ZstdCompressionDict(dictionary())).decompress


_contexts = _Contexts()


# Short form: `frame_size` in `fast/frames.pxi`.
def is_compressed(value: bytes) -> bool:
    """Return whether a stored value of a log or of `pieces` is compressed."""
    return value[-2:] == TRAILER and value[:5] in FRAME_STARTS


# Short form: `frame_size` in `fast/frames.pxi`.
def plain_size(value: bytes) -> int:
    """Return the size that a stored value has when it is read, without decompressing it."""
    if value and value[0] == FIRST_BYTE and is_compressed(value):
        return zstandard.frame_content_size(value)
    return len(value)


def open_frame(data: bytes | memoryview) -> bytes:
    """Return the content of the frame at the start of `data`, which is one of `FRAME_STARTS`, or b"" if corrupt."""
    try:  # The flags are `read_across_frames` and `allow_extra_data`, whose defaults the library plans to change.
        return _contexts.decompress(data, 0, False, True)
    except ZstdError:
        return b""


class Compression:
    """The compression of one engine's rows. New ones are compressed while it `is_on`, which needs data format 9.

    `decoded_bytes` counts the bytes that were decompressed. Each takes about as long as a byte of a read's cost, and
    counts towards it, so that reads delay a turn's appends no longer than with plain rows.
    """

    def __init__(self, page_value_bytes: int) -> None:
        dictionary()  # A bad installation fails at the start, and a running node needs the file no more.
        self.is_on = False
        self.decoded_bytes = 0
        self._page_value_bytes = page_value_bytes
        self._shared_bytes_max = page_value_bytes // 2 - ROW_OVERHEAD_BYTES  # A larger value gets pages of its own.
        self._is_rewriting = self._has_failed = False
        self._misses: dict[str, tuple[int, int]] = {}  # By table: the failed tries in a row, and the rows to skip.

    @property
    def is_active(self) -> bool:
        """Whether the next write is compressed."""
        return self.is_on or self._is_rewriting

    # Short forms: `RangeBuilder.decoded` in `fast/ranges.pxi`, and `read_parts` in `fast/parts.pxi`.
    def decode(self, table: str, value: bytes) -> bytes:
        """Return a stored value as it was written."""
        if is_compressed(value) and table.startswith(COMPRESSED_TABLES) and (plain := open_frame(value)):
            self.decoded_bytes += len(plain)
            return plain
        return value

    def decode_pairs(self, table: str, pairs: list[_Pair]) -> list[_Pair]:
        """Return stored pairs as they were written."""
        if not table.startswith(COMPRESSED_TABLES):
            return pairs
        return [(key, self.decode(table, value)) for key, value in pairs]

    def encode(self, table: str, items: Sequence[_Pair]) -> Sequence[_Pair]:
        """Return pairs as they are to be stored."""
        if not table.startswith(COMPRESSED_TABLES) or not self.is_active:
            return items
        if self._is_rewriting:
            return [(key, self._compressed(value, 1)) for key, value in items]
        misses, skips = self._misses.get(table, (0, 0))
        encoded = []
        for key, value in items:
            if skips:
                stored, skips = value, skips - 1
            elif (stored := self._compressed(value, RATIO_MAX)) is value:
                misses, skips = misses + 1, min(misses // MISSES_PER_SKIP, SKIPS_MAX)
            else:
                misses = 0
            encoded.append((key, stored))
        self._misses[table] = misses, skips
        return encoded

    def encode_stored(self, table: str, rows: Sequence[_Pair]) -> Sequence[_Pair]:
        """Return stored rows for a defragmentation. Compressed ones stay as they are, and no plain one is skipped."""
        if not self.is_on or not table.startswith(COMPRESSED_TABLES):
            return rows
        return [(key, self._compressed(value, RATIO_MAX)) for key, value in rows]

    @contextmanager
    def rewriting(self, *, was_compressed: bool) -> Iterator[None]:
        """Return a block whose writes replace rows. If one of those `was_compressed`, they take every gain.

        They do so with the setting off too, because a deletion that made rows larger could fill all replicas at once.
        """
        before, self._is_rewriting = self._is_rewriting, self._is_rewriting or was_compressed
        try:
            yield
        finally:
            self._is_rewriting = before

    def needed_bytes(self, value: bytes) -> int:
        """Return the room that a new row needs with compression, as its share of a page, and at most its plain size."""
        size, page_bytes = len(self._compressed(value, RATIO_MAX)) + ROW_OVERHEAD_BYTES, self._page_value_bytes
        return min(len(value), page_bytes // (page_bytes // size) if size < page_bytes else size)

    def _compressed(self, value: bytes, ratio_max: float) -> bytes:
        """Return a value compressed, or the same object unless it would then take less than `ratio_max` of its room."""
        if len(value) > PLAIN_BYTES_MAX or is_compressed(value):
            return value
        stored = _contexts.compress(value) + TRAILER
        if self._room(len(stored)) >= ratio_max * self._room(len(value)):
            return value
        if is_compressed(stored) and open_frame(stored) == value:  # A bug of the library would hit all replicas alike.
            return stored
        if not self._has_failed:
            self._has_failed = True
            structlog.get_logger().error(
                "a row is stored uncompressed, because zstd did not give it back unchanged: check this machine's "
                "memory, and report the fault",
                zstandard=zstandard.__version__,
            )
        return value

    def _room(self, size: int) -> int:
        return size if size <= self._shared_bytes_max else size + -size % self._page_value_bytes
