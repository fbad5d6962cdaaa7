"""The failure detector: how long other nodes have been unresponsive.

A new leader of partition 0 restarts all timers, so that no node is replaced because the previous controller was slow,
or because this node was down itself.
"""

from collections.abc import Iterable

SILENT_US = 5_000_000  # without a report for this long, a node is unresponsive
# A voter of partition 0 can be replaced after this silence, or after the setting `replace-after` if that is shorter.
VOTE_SILENCE_US = 60_000_000


class FailureDetector:
    """The time of each node's last response."""

    def __init__(self) -> None:
        self._since_us = 0  # the time of the last `reset`
        self._answered_us: dict[str, int] = {}

    def reset(self, now_us: int) -> None:
        """Restart the timers of all nodes."""
        self._since_us = now_us

    def record_response(self, node: str, now_us: int) -> None:
        """Record that a node has responded."""
        self._answered_us[node] = now_us

    def forget(self, node: str) -> None:
        """Forget a node that is out of the cluster."""
        self._answered_us.pop(node, None)

    def unresponsive(self, nodes: Iterable[str], now_us: int) -> dict[str, int]:
        """Return how long each of these nodes has been unresponsive, leaving out responsive ones."""
        unresponsive = {}
        for node in nodes:
            silent_us = now_us - max(self._since_us, self._answered_us.get(node, self._since_us))
            if silent_us >= SILENT_US:
                unresponsive[node] = silent_us
        return unresponsive
