"""The order of the events. Rows come by position, but wait for their stream's earlier versions.

A *filler* takes the place of a missing version, or of a missing position if those are kept. It is an imported
tombstone, which deletes nothing and which all readers know.

Up to 100,000 rows or 64 MiB may wait.
"""

from collections.abc import Iterator

from rewind.cli.moving.comparison import Comparison
from rewind.cli.moving.row_checks import GAP_MAX, Gaps, position_fault
from rewind.errors import InvalidArgument
from rewind.events import NewEvent
from rewind.formats.line_parsing import Line
from rewind.formats.lines import FILLER_DATA, FILLER_TIME, GAP_DATA, GAPS_STREAM
from rewind.formats.metadata import TIME
from rewind.packing import PackedMetadata, pack_metadata
from rewind_cluster.deletion.requests import Tombstone

WAITING_ROWS_MAX = 100_000  # Their objects take about 60 MB,
WAITING_BYTES_MAX = 64 * 1024 * 1024  # and their content this much.
EVENT_BYTES = 48  # An event counts as so much larger than its content, as a line of JSON is.
TAG_BYTES = 4  # likewise for a tag
_FILLER_METADATA = PackedMetadata(pack_metadata({TIME: FILLER_TIME}))

Sized = tuple[str, NewEvent, int]  # a stream, its next event, and that event's size


class ReorderBuffer:
    """The rows that wait. Each event that it releases is added to `comparison`."""

    def __init__(self, comparison: Comparison) -> None:
        self.fillers = 0
        self.gaps: Gaps = {}
        self._comparison = comparison
        self._waiting: dict[tuple[str, int], tuple[Line, int, int]] = {}  # with position and size
        self._waiting_bytes = 0

    def has_row(self, stream: str, version: int) -> bool:
        """Return whether a version has left the buffer, or waits in it."""
        return version <= self._comparison.version(stream) or (stream, version) in self._waiting

    def accept(self, line: Line, version: int | None, position: int) -> Iterator[Sized]:
        """Yield the events that a new row releases. One without a version is the next of its stream."""
        stream, size, waiting = line.stream, _size(line), self._waiting
        following = self._comparison.version(stream) + 1
        waiting[stream, version or following] = line, position, size
        self._waiting_bytes += size
        while (key := (stream, following + self.gaps.get((stream, following), 0))) in waiting:
            line, position, size = waiting.pop(key)
            self._waiting_bytes -= size
            if key[1] > following:
                yield from self._fill(stream, FILLER_DATA, key[1] - following)
            if self._comparison.keeps_positions and (missing := position - 1 - self._comparison.expected):
                if not 0 < missing <= GAP_MAX:
                    raise InvalidArgument(position_fault(position))
                yield from self._fill(GAPS_STREAM, GAP_DATA, missing)
            yield stream, self._comparison.expect(line), size
            following = key[1] + 1
        if len(waiting) > WAITING_ROWS_MAX or self._waiting_bytes > WAITING_BYTES_MAX:
            raise InvalidArgument(
                f"{len(waiting)} rows of {self._waiting_bytes} bytes wait for earlier versions, which is too much: "
                "sort the rows by version in --query, and give `--column position=`"
            )

    def missing_versions(self) -> Iterator[str]:
        """Yield a line for each stream with rows that still wait."""
        for stream in dict.fromkeys(stream for stream, _ in self._waiting):
            yield f"stream {stream!r} lacks version {self._comparison.version(stream) + 1}"

    def _fill(self, stream: str, data: bytes, count: int) -> Iterator[Sized]:
        filler = Line(stream, Tombstone.TRUNCATED.value, data, _FILLER_METADATA, tags=(), id=(data, None), version=None)
        self.fillers += count
        for _ in range(count):
            yield stream, self._comparison.expect(filler), _size(filler)


def _size(line: Line) -> int:
    tags = sum(map(len, line.tags)) + TAG_BYTES * len(line.tags)
    return EVENT_BYTES + len(line.stream) + len(line.type) + len(line.data) + len(line.metadata or b"") + tags
