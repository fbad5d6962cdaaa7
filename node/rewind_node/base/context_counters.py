"""The counters of contexts at one node, and their series in the metrics."""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from operator import attrgetter

from rewind_cluster.protocol.client_messages import Limit


@dataclass(slots=True)
class ContextCounters:
    """A context's usage counters on this node since the process started."""

    appends: int = 0  # accepted as a leader
    appended_bytes: int = 0  # the size of their events
    held_us: int = 0  # the time for which appends have waited because of the rate, added up
    refusals: Counter[str] = field(default_factory=Counter)  # refused appends, by `Limit`
    reads: int = 0  # pages of events, and messages with events to subscriptions and groups
    read_bytes: int = 0
    subscriptions: int = 0  # those that are open now

    def count_read(self, rows: bytes) -> None:
        """Count a message with events."""
        self.reads += 1
        self.read_bytes += len(rows)


UNUSED = ContextCounters()  # This stands in for a context without counters, and is never changed.
_RISING = ("appends", "appended_bytes", "held_us", "reads", "read_bytes")


class ContextSeries:
    """The division of the counters into series: one for each *labelled* context, and one for all others.

    Prometheus takes a falling counter for a restart, and a jump for load. So the shared series counts only what
    contexts use while they belong to it, and does not change when one joins it, leaves it or is deleted.
    """

    def __init__(self, counters: dict[int, ContextCounters]) -> None:
        self.labelled: set[int] = set()
        self._counters = counters
        self._offsets: Counter[str] = Counter()  # by column: the shared series, less the counters of its contexts

    def follow(self, labelled: set[int], existing: Iterable[int]) -> None:
        """Set the labelled contexts, and drop the counters of deleted ones once their subscriptions have ended."""
        deleted = [number for number in self._counters.keys() - existing if not self._counters[number].subscriptions]
        self._offsets.subtract(self._sums(self.labelled - labelled))
        self._offsets.update(self._sums([*(labelled - self.labelled), *deleted]))
        self.labelled = labelled
        for number in deleted:
            del self._counters[number]

    def columns(self) -> dict[str, list[int]]:
        """Return each counter's values: those of the labelled contexts by number, and last that of the others."""
        rows = [self._counters.get(number, UNUSED) for number in sorted(self.labelled)]
        others = [each for number, each in self._counters.items() if number not in self.labelled]
        columns = _columns(rows)
        for name, values in _columns(others).items():
            columns[name].append(sum(values) + self._offsets[name])
        columns["subscriptions"] = [*(each.subscriptions for each in rows), sum(each.subscriptions for each in others)]
        return columns

    def _sums(self, numbers: Iterable[int]) -> dict[str, int]:
        rows = [self._counters[number] for number in numbers if number in self._counters]
        return {name: sum(values) for name, values in _columns(rows).items()}


def _columns(rows: Collection[ContextCounters]) -> dict[str, list[int]]:
    refusals = {f"refused_by_{limit}": [each.refusals.get(limit, 0) for each in rows] for limit in Limit}
    return {name: list(map(attrgetter(name), rows)) for name in _RISING} | refusals
