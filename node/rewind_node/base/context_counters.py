"""The counters of one context at one node."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class ContextCounters:
    """What a context has used of this node since the process started."""

    appends: int = 0  # accepted as a leader
    appended_bytes: int = 0  # the size of their events
    held_us: int = 0  # the time for which appends have waited because of the rate, added up
    refusals: Counter[str] = field(default_factory=Counter)  # refused appends, by `Limit`
