"""Comparison of stream histories, from the JSON lines that `rewind import` reads and `rewind export` writes.

Each event is reduced to a 16-byte digest of its type and data, so that millions fit into memory. An event counts as
lost if it is missing from its stream, and as duplicated if it occurs there more often than in the input.
"""

import json
from base64 import b64decode
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path
from typing import Any, Self

from rewind_node.exits import UsageError

DIGEST_BYTES = 16
LINE_BYTES_MAX = 16 << 20  # as for `rewind import`: the largest data, escaped, and the largest metadata fit


@dataclass(frozen=True, slots=True)
class Comparison:
    """The differences between two sets of histories, counted in events and in streams."""

    lost: int
    duplicated: int
    out_of_order: int  # streams with the right events in the wrong order

    @property
    def clean(self) -> bool:
        """Whether nothing differs."""
        return not (self.lost or self.duplicated or self.out_of_order)


class Histories:
    """Each stream's events as a sequence of digests."""

    def __init__(self) -> None:
        self._digests: dict[str, bytearray] = {}

    @classmethod
    def of_file(cls, path: Path) -> Self:
        """Read a file of JSON lines. Raises `UsageError` for a line that is not an event."""
        histories = cls()
        try:
            with path.open("rb") as file:
                histories.add_lines(iter(lambda: file.readline(LINE_BYTES_MAX + 1), b""))
        except OSError as error:
            raise UsageError(f"{path} cannot be read: {error.strerror}") from None
        except ValueError as error:
            raise UsageError(f"{path}: {error}") from None
        if not histories.events:
            raise UsageError(f"{path} holds no events")
        return histories

    def add_lines(self, lines: Iterable[bytes]) -> None:
        """Add one event per JSON line, skipping empty lines. Raises `ValueError` for a line that is not an event."""
        for number, line in enumerate(lines, 1):
            if len(line) > LINE_BYTES_MAX:
                raise ValueError(f"line {number} is longer than {LINE_BYTES_MAX >> 20} MiB, and no event is")
            if line.strip():
                try:
                    event = json.loads(line)
                    stream, digest = event["stream"], _digest(event)
                except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
                    raise ValueError(
                        f"line {number} is not an event ({type(error).__name__}: {error}); the demo needs one JSON "
                        "object on each line, as `rewind export` writes them"
                    ) from None
                self._digests.setdefault(stream, bytearray()).extend(digest)

    @property
    def names(self) -> set[str]:
        """The streams."""
        return set(self._digests)

    def of(self, stream: str) -> list[bytes]:
        """Return the digests of a stream's events, in order."""
        digests = bytes(self._digests.get(stream, b""))
        return [digests[start : start + DIGEST_BYTES] for start in range(0, len(digests), DIGEST_BYTES)]

    @property
    def streams(self) -> int:
        """The number of streams."""
        return len(self._digests)

    @property
    def events(self) -> int:
        """The number of events."""
        return sum(map(len, self._digests.values())) // DIGEST_BYTES

    def compare(self, actual: Histories) -> Comparison:
        """Return how `actual` differs from these expected histories."""
        lost = duplicated = out_of_order = 0
        for stream in self.names | actual.names:
            ours, theirs = self.of(stream), actual.of(stream)
            if ours == theirs:
                continue
            expected, found = Counter(ours), Counter(theirs)
            lost += (expected - found).total()
            duplicated += (found - expected).total()
            out_of_order += expected == found
        return Comparison(lost, duplicated, out_of_order)


def _digest(event: dict[str, Any]) -> bytes:
    if event.get("data_base64") is not None:
        data = b64decode(event["data_base64"], validate=True)
    else:
        data = json.dumps(event["data"], ensure_ascii=False, separators=(",", ":")).encode("utf-8", "surrogatepass")
    return blake2b(event["type"].encode("utf-8", "surrogatepass") + b"\0" + data, digest_size=DIGEST_BYTES).digest()
