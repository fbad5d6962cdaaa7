"""Results of processing an event in a consumer group. The event alone decides, so they are the same for all members.

Most events succeed. *Flaky* ones fail once or twice, *hopeless* ones always, and *bad* ones are parked at once. *Slow*
ones take longer than a member waits before it releases a partition, and *deadly* ones crash their member. Half of the
replays of parked events succeed.
"""

from collections.abc import Mapping
from hashlib import blake2b
from itertools import accumulate
from typing import NamedTuple

from histories.group_history import ACK, NACK, PARK

DEADLY = "deadly"
DRAWN_OF = 10_000  # shares are parts of it
LONG_RETRY_OF = 2  # one in so many failing events waits long, where its group has such delays
SLOW_US = 6_000_000
RETRIES_AFTER_US = (0, 100_000, 1_500_000)


class Fate(NamedTuple):
    """The result of a delivery: a verdict or a crash, and the extra processing time."""

    verdict: str
    more_us: int = 0
    retry_after_us: int = 0


def fate_of(name: str, shares: Mapping[str, int], attempt: int, *, replayed: bool, long_retry_us: int = 0) -> Fate:
    """Return the result of a delivery. `name` identifies the event; `shares` gives the frequency of each kind."""
    drawn = int.from_bytes(blake2b(name.encode(), digest_size=8).digest())
    chance, further = drawn % DRAWN_OF, drawn // DRAWN_OF
    bounds = accumulate(shares.values())
    kind = next((kind for kind, bound in zip(shares, bounds, strict=True) if chance < bound), "")
    if replayed:
        return Fate(ACK if further % 2 else PARK)
    if kind in ("flaky", "hopeless") and attempt == 1 and long_retry_us and further % LONG_RETRY_OF == 0:
        return Fate(NACK, retry_after_us=long_retry_us)
    if kind == "hopeless" or (kind == "flaky" and attempt <= 1 + further % 2):
        return Fate(NACK, retry_after_us=RETRIES_AFTER_US[further % len(RETRIES_AFTER_US)])
    if kind == "bad":
        return Fate(PARK)
    if kind == "slow":
        return Fate(ACK, more_us=SLOW_US)
    return Fate(DEADLY if kind == DEADLY else ACK)
