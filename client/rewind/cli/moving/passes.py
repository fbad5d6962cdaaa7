"""The passes over a source. Each reads one snapshot into a *spool*, so that no transaction waits for Rewind.

The highest position is no safe cursor, because transactions commit late and writers reserve numbers. So the source
counts and hashes its rows by *block* of positions, and a block that differs from what was taken is read again.

A block has 1,024 positions. `--follow` checks the newest three twice a second, and all in a twentieth of its time.
"""

import pickle
from collections.abc import Iterator
from dataclasses import dataclass, field
from tempfile import TemporaryFile, gettempdir

from rewind.cli.moving.selection import POSITION, STREAM, Selection
from rewind.cli.moving.sources.source import Row, Source, SourceError
from rewind.cli.moving.survey import Gaps, check_row, survey
from rewind.errors import InvalidArgument

BLOCK_BITS = 10  # A block has 1,024 positions.
NEWEST_BLOCKS = 3
_EMPTY = 0, 0

Blocks = dict[int, tuple[int, int]]  # by a block's number, the count of its rows and the sum of their hashes


@dataclass(slots=True)
class Survey:
    """The findings of the first pass."""

    streams: set[str] = field(default_factory=set)
    gaps: Gaps = field(default_factory=dict)


class Passes:
    """The passes of one import. Unless it `follows`, all rows are one block.

    `spooled` counts the rows in the spool. `marks` are those of the last whole pass.
    """

    def __init__(self, source: Source, selection: Selection, *, follows: bool) -> None:
        self.spooled = 0
        self.marks: dict[str, int] = {}
        self._source = source
        self._selection = selection
        self._follows = follows
        self._taken: Blocks = {}
        self._spool = TemporaryFile()  # noqa: SIM115 - see `close`

    def close(self) -> None:
        """Free the spool."""
        self._spool.close()

    def read_all(self, *, fill_gaps: bool) -> Survey:
        """Spool and survey all rows."""
        with self._source.snapshot(is_whole=True):
            self.marks = self._run_preset()
            streams = self._fill_spool("true")
            return Survey(streams, survey(self._source, self._selection, fill_gaps=fill_gaps))

    def read_changes(self, *, is_whole: bool) -> Blocks:
        """Spool the blocks that differ, among all or the newest, and return them as the source has them."""
        first = None if is_whole or not self._taken else max(self._taken) - NEWEST_BLOCKS + 1
        with self._source.snapshot(is_whole=is_whole):
            if is_whole:
                self.marks = self._run_preset()
            if changed := self._differing(first):
                within = f"position between {_positions(min(changed))[0]} and {_positions(max(changed))[-1]}"
                self._fill_spool(f"{within} and position >> {BLOCK_BITS} in ({', '.join(map(str, changed))})")
            return changed

    def has_changed(self) -> bool:
        """Return whether any row or mark differs from what was taken."""
        with self._source.snapshot(is_whole=True):
            return self._run_preset() != self.marks or bool(self._differing(None))

    def pages(self) -> Iterator[list[Row]]:
        """Yield the rows of the spool, some at a time."""
        self._spool.seek(0)
        while self._spool.peek(1):
            yield pickle.load(self._spool)  # noqa: S301 - this process has written the file, which has no name

    def take(self, row: Row) -> None:
        """Record that a row was taken for the first time."""
        block = row[POSITION] >> BLOCK_BITS if self._follows else 0
        count, total = self._taken.get(block, _EMPTY)
        self._taken[block] = count + 1, total + row[-1]

    def check_taken(self, blocks: Blocks) -> None:
        """Raise if blocks still differ after their new rows were taken."""
        for block, summary in sorted(blocks.items()):
            if summary != self._taken.get(block, _EMPTY):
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
        found = {number: _EMPTY for number in self._taken if first is None or number >= first}
        for number, count, total in self._source.all(query):
            if number is None:
                self._fill_spool("position is null")  # This raises the error that names the row.
            found[number] = count, int(total)
        return {number: summary for number, summary in found.items() if summary != self._taken.get(number)}

    def _fill_spool(self, where: str) -> set[str]:
        """Replace the spool's rows, and return their streams."""
        selection, streams = self._selection, set()
        order = "order by position, version, stream" if "position" in selection.fields else ""
        self.spooled = self._spool.truncate(self._spool.seek(0))
        for page in self._source.pages(f"select * from ({selection.query}) q where {where} {order}"):
            for row in page:
                self.spooled += 1
                check_row(row, self.spooled, selection)
                streams.add(row[STREAM])
            try:
                pickle.dump(page, self._spool)
            except OSError as error:
                advice = "set TMPDIR to a directory with room for all rows"
                raise SourceError(f"{gettempdir()}: {error.strerror}; {advice}") from None
        return streams


def _positions(block: int) -> range:
    return range(block << BLOCK_BITS, block + 1 << BLOCK_BITS)
