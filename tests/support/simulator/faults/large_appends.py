"""Runs in which ordinary appends count as large, so that what the product does about large ones meets faults.

Nodes then send streams in pieces of appends, withhold rows from `read_all`, and find their clients congested.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest.mock import patch

from rewind.core.order import read as ordered_read
from rewind.core.reading import reads
from rewind_node.partition.reads import chunks
from simulator.connection import LISTENER, Connection, Frames
from simulator.randomness import source

if TYPE_CHECKING:
    from simulator.host import Host

CHANCE = 0.2
LARGE_BYTES = 120  # about two of the workload's events
WRITE_US_MAX = 30_000  # A large message takes up to this long to leave, and longer while the network holds it back.


@contextmanager
def small_size_limits() -> Iterator[None]:
    """Lower the size from which an append is large, within the block."""
    with (
        patch.object(chunks, "PART_BYTES_MAX", LARGE_BYTES),
        patch.object(reads, "PREFETCHED_ROW_BYTES_MAX", LARGE_BYTES),
        patch.object(ordered_read, "PREFETCHED_ROW_BYTES_MAX", LARGE_BYTES),
    ):
        yield


class Congestion:
    """The clients of one node's process that a large message is still being written to."""

    def __init__(self, host: "Host") -> None:
        self._host = host
        self._random = source(host.world.seed, f"congestion-{host.name}-{host.starts}")
        self.until_us: dict[Connection, int] = {}

    def sent(self, connection: Connection, frames: Frames) -> None:
        """Record a message to a client."""
        if self._host.world.shape.large and len(frames) > 1 and len(frames[1]) > LARGE_BYTES:
            self.until_us[connection] = self._host.watch.now_us + self._random.randrange(WRITE_US_MAX)

    def routes(self) -> set[bytes]:
        """Return the routes of the clients that are congested now."""
        self.until_us = {
            connection: until_us
            for connection, until_us in self.until_us.items()
            if connection.is_open[LISTENER] and (self._host.world.now_us < until_us or connection.held[LISTENER])
        }
        return {connection.route for connection in self.until_us}
