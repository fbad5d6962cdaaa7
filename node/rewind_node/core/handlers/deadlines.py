"""The deadlines of clients' requests, which are times of this node's monotonic clock."""

DEADLINE_AHEAD_MAX_US = 3600 * 1_000_000  # no request occupies a queue for longer than an hour


def is_expired(deadline_us: int, now_us: int) -> bool:
    """Return whether a deadline has passed, or is so far ahead that it cannot be meant for this node's clock."""
    return not now_us <= deadline_us <= now_us + DEADLINE_AHEAD_MAX_US
