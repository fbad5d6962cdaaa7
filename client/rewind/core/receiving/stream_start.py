"""The start of a subscription to one stream: at a checkpoint, now, or after a version.

A subscription that starts after a version selects its events by version. But its checkpoint is a position, and a
program may save that before any event has come. So the version's position is looked up first.
"""

import logging
from collections.abc import Sequence

from rewind.core.base.request_types import FRESH, StreamChunk, get_version, read_chunk
from rewind.core.base.requests import Request
from rewind.core.base.rows import Filter
from rewind.core.feed import StartPosition, StreamStart, SubscriptionState
from rewind.core.reading.seek import SeekResult
from rewind.errors import Closed, DeadlineExceeded, RewindError
from rewind.tokens import Origin
from rewind_cluster.protocol.client_messages import VersionIs
from rewind_cluster.wire import Frame

LOOKUP_TIMEOUT_US = 3_000_000  # This outlasts an election. A longer outage must not keep a program from subscribing.

logger = logging.getLogger("rewind.client")


class StreamStartPosition(StartPosition):
    """The start position of a subscription to one stream.

    `after` is a position for `StreamStart.CHECKPOINT`, and else a version. `may_expire`: the context has retention.
    """

    def __init__(
        self,
        origin: Origin,
        partition: int,
        stream: str,
        start: StreamStart,
        after: int,
        timeout_us: int,
        *,
        from_leaders: bool,
        skip_expired: bool = False,
        may_expire: bool = False,
    ) -> None:
        super().__init__(
            origin,
            {partition: after if start is StreamStart.CHECKPOINT else 0},
            Filter(None, stream),
            timeout_us,
            from_leaders=from_leaders,
            skip_expired=skip_expired,
        )
        self._start = start
        self._partition = partition
        self._stream = stream
        self._version = after if start is StreamStart.VERSION else 0
        self._position_of_version = 0
        self._may_expire = may_expire

    def requests(self) -> list[tuple[int, Request]]:
        """Return the request that validates the checkpoint or finds the position, if one is needed."""
        if self._start is StreamStart.CHECKPOINT:
            return super().requests()
        if self._start is StreamStart.NOW:
            request = get_version(self._origin, self._partition, self._stream, FRESH, self.timeout_us)
            request.accept = self._accept_version
            return [(self._partition, request)]
        if not self._version and not self._may_expire:
            return []
        timeout_us = min(self.timeout_us, LOOKUP_TIMEOUT_US)
        lookup = read_chunk(
            self._origin,
            self._partition,
            self._stream,
            FRESH,
            timeout_us,
            after=self._version,
            count_max=1,
            bytes_max=1,
            reverse=not self._version,  # Version 0 needs no event.
        )
        return [(self._partition, lookup)]

    def _accept_version(self, message: VersionIs, _: Sequence[Frame]) -> int:
        """Keep the position too, because the stream may expire and reuse this version before it is read."""
        self._position_of_version = message.position
        return message.version

    def accept(self, partition: int, newest: int | SeekResult | StreamChunk) -> None:
        """Record the stream's version or the position of the given one, or validate the checkpoint."""
        assert partition == self._partition
        if isinstance(newest, StreamChunk):
            self._positions[partition] = self._position_in(newest)
        elif self._start is StreamStart.CHECKPOINT:
            super().accept(partition, newest)
        else:
            assert isinstance(newest, int)
            self._version, self._positions[partition] = newest, self._position_of_version

    def _position_in(self, chunk: StreamChunk) -> int:
        """Return a position that no wanted event is at or below. It is 0 if some of them may have expired."""
        if self._version == chunk.version or (self._version > chunk.version and not chunk.expired):
            return chunk.position
        is_left = self._version < chunk.version and chunk.first_version <= max(self._version + 1, chunk.truncated)
        first_wanted = next((event for event in chunk.events if event.version > self._version), None)
        if is_left and first_wanted is not None:
            return first_wanted.position - 1
        return chunk.expired if is_left or self._start is StreamStart.OLDEST else 0

    def failed(self, error: RewindError) -> None:
        """Go on without the position of a version. The subscription itself retries, or reports a lasting error."""
        if not self._start.selects_by_version or isinstance(error, Closed):
            raise error
        if isinstance(error, DeadlineExceeded):
            logger.warning(
                "a checkpoint that is saved before the subscription has an event may repeat earlier ones: %s", error
            )

    def subscription(self) -> SubscriptionState:
        """Return the subscription."""
        subscription = super().subscription()
        subscription.stream, subscription.version = self._stream, self._version
        subscription.start = self._start
        return subscription
