"""The retention clock: the time against which the age of events is measured.

Expiry cannot be undone, so this clock does not follow the wall clock when that jumps forward. It runs on with the
monotonic clock for an hour, in which an operator can correct the time, and only then catches up.

A node cannot distinguish a jump from the time that it was down. So it stores this clock, and treats the difference at
its next start as a jump. But it may advance at once to another node's retention clock, up to its own wall clock,
because the other node ignores jumps in the same way. So only a start of the whole cluster delays retention.
"""

from collections.abc import Iterable

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.log.store import NodeStore

RETENTION_CLOCK_KEY = "retention-clock"
JUMP_US = 60_000_000  # A smaller step forward is followed at once.
HOLD_US = 3_600_000_000  # A jump is ignored for this long.
STORE_INTERVAL_US = 10_000_000  # well below `JUMP_US`, so that a quick restart does not count as a jump
QUIET_DOWNTIME_US = 3_600_000_000  # A shorter downtime is no reason to suspect the wall clock, so it is not reported.


class RetentionClock:
    """One node's retention clock. All clocks are kept as offsets from the monotonic clock.

    `rewind_node.core.retention` reads and stores it. On a node that has never stored it, it starts at the wall clock.
    """

    def __init__(self, store: NodeStore, now_us: int, wall_us: int) -> None:
        self._store = store
        stored_us = _load(store)
        self._is_stored = stored_us is not None
        self._store_us = now_us
        self._offset_us = (wall_us if stored_us is None else stored_us) - now_us
        self._wall_offset_us = wall_us - now_us
        self._held_until_us = now_us + HOLD_US
        # Only a larger jump is reported. It becomes 0 after a jump in this process, which cannot be downtime.
        self._quiet_us = QUIET_DOWNTIME_US

    def read(self, now_us: int, wall_us: int, others_us: Iterable[int]) -> int:
        """Return the time, which is never after `wall_us`. `others_us` are the retention clocks of other nodes."""
        wall_offset_us = wall_us - now_us
        # The wall clock has jumped since the last call, so the hour of waiting begins again.
        if wall_offset_us - self._wall_offset_us > JUMP_US:
            self._held_until_us, self._quiet_us = now_us + HOLD_US, 0
        self._wall_offset_us = wall_offset_us
        # While this clock is far behind the wall clock, it advances to the latest of the other nodes' clocks.
        if wall_offset_us - self._offset_us > JUMP_US:
            self._offset_us = max([self._offset_us, *(other_us - now_us for other_us in others_us)])
        # It follows the wall clock once that is near or behind it, or the hour is over.
        if wall_offset_us - self._offset_us <= JUMP_US or self._held_until_us <= now_us:
            self._offset_us = wall_offset_us
        return now_us + self._offset_us

    @property
    def suspicious_jump_us(self) -> int:
        """The size of the jump that is being ignored, if an operator should check the time, and otherwise 0."""
        jump_us = self._wall_offset_us - self._offset_us
        return jump_us if jump_us > self._quiet_us else 0

    def store(self, now_us: int, *, is_needed: bool) -> None:
        """Keep the stored clock current while a retention policy needs it, and delete it afterwards."""
        if is_needed and self._store_us <= now_us:
            self._store.put_node_value(RETENTION_CLOCK_KEY, layout.U64.pack(max(0, now_us + self._offset_us)))
            self._is_stored, self._store_us = True, now_us + STORE_INTERVAL_US
        elif self._is_stored and not is_needed:
            self._store.engine.delete(layout.NODE, [RETENTION_CLOCK_KEY.encode()])
            self._is_stored, self._store_us = False, now_us


def _load(store: NodeStore) -> int | None:
    """Return the stored time, or None. A corrupt one counts as 0, at which no event is due."""
    try:
        stored = store.node_value(RETENTION_CLOCK_KEY)
    except DamagedError:
        return 0
    return None if stored is None else int(layout.U64.unpack(stored)[0])
