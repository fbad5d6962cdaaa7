"""The comparison of a context with the converted rows, by a hash for each stream.

An event's hash covers its version, ID, type, data, metadata and tags, and its position if those are kept.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from uuid import UUID

import msgpack
from xxhash import xxh3_64_intdigest

from rewind.aio.store import AsyncStore
from rewind.cli.transfer.importer import GIVE_UP_S
from rewind.events import NewEvent
from rewind.formats.line_parsing import Line
from rewind_cluster.tags import split_tags


@dataclass(slots=True)
class _Tally:
    """One stream's events on each side, and the XOR of the hashes of both."""

    expected: int = 0
    stored: int = 0
    difference: int = 0


class Comparison:
    """The hashes of both sides. If it `is_exclusive`, a stream that the source lacks is a difference.

    `expected` and `compared` count the events of each side. `checkpoint` follows the last one that was read back.
    """

    def __init__(self, store: AsyncStore, *, keeps_positions: bool, is_exclusive: bool) -> None:
        self.keeps_positions = keeps_positions
        self.expected = self.compared = 0
        self.checkpoint: str | None = None
        self.streams: defaultdict[str, _Tally] = defaultdict(_Tally)
        self._store = store
        self._is_exclusive = is_exclusive
        self._unchecked: set[str] = set()
        self._pack = msgpack.Packer().pack

    def version(self, stream: str) -> int:
        """Return the version of a stream's last expected event."""
        return self.streams[stream].expected

    def expect(self, line: Line) -> NewEvent:
        """Add the next event of a stream on the source's side, and return it. Its metadata must be packed."""
        tally = self.streams[line.stream]
        tally.expected += 1
        self.expected += 1
        event = line.event(tally.expected)
        assert isinstance(event.id, UUID)
        content = tally.expected, event.id.bytes, line.type, line.data, line.tags, line.metadata
        self._add(line.stream, tally, self.expected, content)
        return event

    async def read_back(self) -> None:
        """Add the events that Rewind has stored since the last call."""
        reader = self._store.read_all(after=self.checkpoint, ordered=False, timeout=GIVE_UP_S)
        async for event in reader:
            # A stream that was deleted on both sides has left a tombstone.
            if event.stream in self.streams or (self._is_exclusive and not event.is_tombstone):
                tally = self.streams[event.stream]
                tally.stored += 1
                self.compared += 1
                content = event.version, event.packed_id, event.type, event.data, *split_tags(event.packed_metadata)
                self._add(event.stream, tally, event.position, content)
        self.checkpoint = reader.checkpoint

    def _add(self, stream: str, tally: _Tally, position: int, content: tuple[object, ...]) -> None:
        tally.difference ^= xxh3_64_intdigest(self._pack((self.keeps_positions and position, content)))
        self._unchecked.add(stream)

    def differences(self) -> Iterator[str]:
        """Yield a line for each stream that differs, among those with events since the last call."""
        streams, self._unchecked = self._unchecked, set()
        for stream in sorted(streams):
            tally = self.streams[stream]
            if tally.expected != tally.stored:
                yield f"stream {stream!r} has {tally.expected} events in the source, and {tally.stored} in Rewind"
            elif tally.difference:
                yield f"stream {stream!r} has {tally.stored} events on both sides, but they differ"
