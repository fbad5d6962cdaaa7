"""Reading a source. Each *scan* copies rows of one snapshot to a temporary file, so no transaction waits for Rewind.

The highest position is no safe cursor for new rows, because transactions commit late and writers reserve numbers. So
the source counts and hashes its rows in *blocks* of 1,024 positions. A block is read again if it differs from the rows
that were imported. A *full scan* compares all blocks, and any other only the newest three.
"""

import pickle
from collections.abc import Iterator
from tempfile import TemporaryFile, gettempdir

from rewind.cli.moving.row_checks import Gaps, check_order, check_row
from rewind.cli.moving.selection import POSITION, STREAM, Selection
from rewind.cli.moving.sources.source import Row, Source, SourceError
from rewind.errors import InvalidArgument

BLOCK_BITS = 10  # A block has 1,024 positions.
NEWEST_BLOCKS = 3
_EMPTY = 0, 0

Blocks = dict[int, tuple[int, int]]  # by a block's number, the count of its rows and the sum of their hashes


class SourceReader:
    """The scans of one import. Unless it `follows`, all rows are one block.

    `row_count` is the number of rows in the file. `marks` are those of the last full scan.
    """

    def __init__(self, source: Source, selection: Selection, *, follows: bool) -> None:
        self.row_count = 0
        self.marks: dict[str, int] = {}
        self._source = source
        self._selection = selection
        self._follows = follows
        self._imported: Blocks = {}
        self._changed: Blocks = {}  # as the source had them at the last `read_changes`
        self._file = TemporaryFile()  # noqa: SIM115 - see `close`

    def close(self) -> None:
        """Delete the file."""
        self._file.close()

    def read_all(self, *, fill_gaps: bool) -> tuple[set[str], Gaps]:
        """Copy and check all rows. Return their streams, and the missing versions to fill."""
        with self._source.snapshot(is_full=True):
            self.marks = self._run_preset()
            streams = self._fill_file("true")
            return streams, check_order(self._source, self._selection, fill_gaps=fill_gaps)

    def read_changes(self, *, is_full: bool) -> bool:
        """Copy the blocks that differ, and return whether there are any. Import them, and call `check_changes`."""
        first = None if is_full or not self._imported else max(self._imported) - NEWEST_BLOCKS + 1
        with self._source.snapshot(is_full=is_full):
            if is_full:
                self.marks = self._run_preset()
            changed = self._changed = self._differing(first)
            if changed:
                within = f"position between {_positions(min(changed))[0]} and {_positions(max(changed))[-1]}"
                self._fill_file(f"{within} and position >> {BLOCK_BITS} in ({', '.join(map(str, changed))})")
            return bool(changed)

    def has_changed(self) -> bool:
        """Return whether any row or mark differs from what was imported."""
        with self._source.snapshot(is_full=True):
            return self._run_preset() != self.marks or bool(self._differing(None))

    def pages(self) -> Iterator[list[Row]]:
        """Yield the rows of the file, some at a time."""
        self._file.seek(0)
        while self._file.peek(1):
            yield pickle.load(self._file)  # noqa: S301 - this process has written the file, which has no name

    def record_imported(self, row: Row) -> None:
        """Record that a row is imported for the first time."""
        block = row[POSITION] >> BLOCK_BITS if self._follows else 0
        count, total = self._imported.get(block, _EMPTY)
        self._imported[block] = count + 1, total + row[-1]

    def check_changes(self) -> None:
        """Raise if blocks still differ after their new rows were imported."""
        for block, summary in sorted(self._changed.items()):
            if summary != self._imported.get(block, _EMPTY):
                raise InvalidArgument(
                    f"a row at a position from {_positions(block)[0]} to {_positions(block)[-1]} was changed or "
                    "deleted, or repeats a version; --check names its stream. An import never deletes: undo the "
                    "change, or import into a new context"
                )

    def _run_preset(self) -> dict[str, int]:
        """Raise a refusal of the preset if one applies, and return the marks."""
        preset = self._selection.preset
        for query, error in preset.refusals:
            if found := self._source.all(f"{query} limit 1"):
                raise InvalidArgument(error.format(*found[0]))
        return {row[0]: row[1] for row in self._source.all(preset.marks)} if preset.marks else {}

    def _differing(self, first: int | None) -> Blocks:
        block = f"position >> {BLOCK_BITS}" if self._follows else "0"
        where = "true" if first is None else f"position >= {first << BLOCK_BITS}"
        query = f"select {block}, count(*), sum(row_hash) from ({self._selection.query}) q where {where} group by 1"
        found = {number: _EMPTY for number in self._imported if first is None or number >= first}
        for number, count, total in self._source.all(query):
            if number is None:
                self._fill_file("position is null")  # This raises the error that names the row.
            found[number] = count, int(total)
        return {number: summary for number, summary in found.items() if summary != self._imported.get(number)}

    def _fill_file(self, where: str) -> set[str]:
        """Replace the file's rows, and return their streams."""
        selection, streams = self._selection, set()
        order = "order by position, version, stream" if "position" in selection.fields else ""
        self.row_count = self._file.truncate(self._file.seek(0))
        for page in self._source.pages(f"select * from ({selection.query}) q where {where} {order}"):
            for row in page:
                self.row_count += 1
                check_row(row, self.row_count, selection)
                streams.add(row[STREAM])
            try:
                pickle.dump(page, self._file)
            except OSError as error:
                advice = "set TMPDIR to a directory with room for all rows"
                raise SourceError(f"{gettempdir()}: {error.strerror}; {advice}") from None
        return streams


def _positions(block: int) -> range:
    return range(block << BLOCK_BITS, block + 1 << BLOCK_BITS)
