"""The search of a node's files for a text, which shows whether erased data is gone: one JSON object per line.

    {"kind": "match", "file", "offset", "compressed"}
    {"kind": "searched", "files", "bytes", "frames", "matches"}

It reads the files as bytes and not through LMDB, so it also covers free pages, the unused parts of pages, old records
of the journal, and an unfinished defragmentation. It opens every zstd frame in them. The `offset` of a compressed match
is that of its frame. A text that is cut between two pieces of a large entry is found too; see `cut_texts`. Its match
has the place of the longer part. The last line has the totals.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rewind_cluster.util.files import is_directory, is_regular_file
from rewind_node.storage.base.compression import FRAME_STARTS, PLAIN_BYTES_MAX, open_frame
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.data_directory import SHARD
from rewind_node.storage.engine.journal import JOURNAL_BYTES, JOURNAL_FILE, without_markers
from rewind_node.storage.engine.lmdb_reader import DATA_FILE
from rewind_node.tools.dump.cut_texts import CutTexts, Place, plain_values

CHUNK_BYTES = 4 * JOURNAL_BYTES  # A journal is one chunk, so that none of its records is cut.
OVERLAP_BYTES = PLAIN_BYTES_MAX  # No frame is longer.
TEXT_BYTES_MAX = 1024  # A piece has 4 KiB, so such a text is cut at most once.
_FRAME_START = re.compile(b"|".join(map(re.escape, FRAME_STARTS)))


class Content(NamedTuple):
    """A frame's content, or a chunk of a file. What follows a chunk's first `size` bytes begins the next one too."""

    offset: int
    data: bytes
    size: int
    is_compressed: bool


def contents(file: Path) -> Iterator[Content]:
    """Yield all that a file holds: its own bytes, and those in its frames."""
    with file.open("rb") as opened:
        offset = 0
        while chunk := opened.read(CHUNK_BYTES + OVERLAP_BYTES):
            chunk = without_markers(chunk) if file.name == JOURNAL_FILE else chunk
            yield Content(offset, chunk, min(len(chunk), CHUNK_BYTES), is_compressed=False)
            for start in (found.start() for found in _FRAME_START.finditer(chunk)):
                if start < CHUNK_BYTES and (plain := open_frame(memoryview(chunk)[start : start + OVERLAP_BYTES])):
                    yield Content(offset + start, plain, len(plain), is_compressed=True)
            offset = opened.seek(offset + CHUNK_BYTES)


def search(path: Path, text: bytes, write: Callable[[str], object]) -> int:
    """Pass the lines for the data directory `path` to `write`, and return the number of matches.

    Raises `StorageFailedError` if the database is missing, or a file is unreadable.
    """
    totals = dict.fromkeys(("files", "bytes", "frames", "matches"), 0)
    cut_texts = CutTexts(text)

    def report(place: Place) -> None:
        totals["matches"] += 1
        write(json.dumps({"kind": "match", **place._asdict()}) + "\n")

    for file, (offset, data, size, is_compressed) in _contents_of_node(path):
        at = -len(text)
        while 0 <= (at := data.find(text, at + len(text))) < size:
            report(Place(str(file), offset if is_compressed else offset + at, is_compressed))
        if is_compressed:
            totals["frames"] += 1
            cut_texts.add(data, str(file), offset, is_compressed=True)
        else:
            totals["files"] += not offset
            totals["bytes"] += size
            for at, value in plain_values(data, offset, size):
                cut_texts.add(value, str(file), offset + at, is_compressed=False)
    for place in cut_texts.matches():
        report(place)
    write(json.dumps({"kind": "searched", **totals}) + "\n")
    return totals["matches"]


def _contents_of_node(path: Path) -> Iterator[tuple[Path, Content]]:
    try:
        if not is_regular_file(path / SHARD / DATA_FILE):
            raise StorageFailedError(
                f"{path} holds no data of a node, because {SHARD}/{DATA_FILE} is missing; name the directory given as "
                "its data directory, and check that its volume is mounted"
            )
        for each in sorted(path.iterdir()):
            if each.name.startswith(SHARD):
                yield from _contents_below(each)
    except OSError as error:
        raise StorageFailedError(
            f"the search is incomplete, because {error.filename or path} cannot be read: {error.strerror}; "
            "run it as the node's user, and check the disk"
        ) from error


def _contents_below(path: Path) -> Iterator[tuple[Path, Content]]:
    with suppress(FileNotFoundError):  # A running node has finished a defragmentation.
        if is_regular_file(path):
            read_inode = None
            while read_inode != (read_inode := path.stat().st_ino):  # A replaced file is cut short while it is read.
                yield from ((path, content) for content in contents(path))
        elif is_directory(path) and path.name != "lost+found":  # `shard-0` may be a mount point.
            for each in sorted(path.iterdir()):
                yield from _contents_below(each)
