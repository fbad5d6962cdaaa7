"""The hybrid logical clock: timestamps that follow the wall clock and never go back.

A timestamp is an unsigned 64-bit number: microseconds since the epoch in the high 52 bits, a counter in the low 12.
Theory: Kulkarni et al., "Logical Physical Clocks and Consistent Snapshots in Globally Distributed Databases", 2014.
Wrong wall clocks break neither Raft nor the order of events.
"""

COUNTER_BITS = 12
CLOCK_AHEAD_MAX_US = 60 * 1_000_000  # A client's wrong clock may advance ours by a minute at most.
# If our clock is more than this (one second) beyond that limit, wall clocks were set back. A client cannot push it so
# far, not even through another node, because the nodes' wall clocks differ by less than a second.
SET_BACK_MIN = 1_000_000 << COUNTER_BITS
# After such a setback, a client may advance the clock by this many ticks at a time. Each event takes one tick, and
# other nodes stamp fewer events than this between two heartbeats.
CLIENT_STEP_MAX = 1 << 20
# But a node that restarts resumes up to 0.2 s ahead, which a client may report first. So larger steps are accepted up
# to a total of five seconds in each minute, which still lets the wall clocks catch up.
CLIENT_JUMPS_MAX = 5_000_000 << COUNTER_BITS
MINUTE_US = 60_000_000
TIMESTAMP_MAX = (1 << 64) - 1
# The year 2103. Later clocks are ignored, so that timestamps cannot overflow.
CLOCK_MAX = TIMESTAMP_MAX - (1 << 60)


class HybridClock:
    """A node's hybrid logical clock. Callers pass their wall clock as `wall_us`, in microseconds since the epoch."""

    def __init__(self, latest: int = 0) -> None:
        self.latest = latest
        self._jumps = 0, 0  # a minute of the wall clock, and the sum of those larger steps in it

    # Short form: the node's `SteadyAppender.propose_draft`.
    def read(self, wall_us: int) -> int:
        """Return a timestamp greater than every one returned or observed before."""
        self.latest = max(self.latest + 1, wall_us << COUNTER_BITS)
        return self.latest

    def observe(self, timestamp: int) -> None:
        """Advance to a timestamp from another node, which is trusted unless it is beyond `CLOCK_MAX`."""
        if self.latest < timestamp <= CLOCK_MAX:
            self.latest = timestamp

    def observe_client(self, timestamp: int, wall_us: int) -> None:
        """Advance to a timestamp from a client, but at most `CLOCK_AHEAD_MAX_US` ahead of `wall_us`.

        A clock that is well beyond that limit was not pushed there by a client: wall clocks have been set back. It
        then follows clients in small steps, because effects must still be stamped after their causes.
        """
        limit = (wall_us + CLOCK_AHEAD_MAX_US) << COUNTER_BITS
        if self.latest > limit + SET_BACK_MIN:
            limit = self.latest + CLIENT_STEP_MAX
            minute = wall_us // MINUTE_US
            total = timestamp - self.latest + (self._jumps[1] if self._jumps[0] == minute else 0)
            if timestamp > limit and total <= CLIENT_JUMPS_MAX:
                limit, self._jumps = timestamp, (minute, total)
        self.observe(min(timestamp, limit))


def microseconds(timestamp: int) -> int:
    """Return a timestamp's microseconds since the epoch."""
    return timestamp >> COUNTER_BITS


def last_timestamp(time_us: int) -> int:
    """Return the last timestamp of a microsecond."""
    return ((time_us + 1) << COUNTER_BITS) - 1
