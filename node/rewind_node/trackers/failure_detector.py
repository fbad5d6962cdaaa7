"""For how long other nodes have not answered.

Who begins to lead partition 0 counts each silence anew, so that no node is given up because another controller was
slow, or because this one was away itself.
"""

from collections.abc import Iterable

SILENT_US = 5_000_000  # reports missed for this long: a shorter pause is none
VOTE_SILENCE_US = 60_000_000  # after which another may vote for one that does not answer, or after `replace-after`


class FailureDetector:
    """When each node has last answered, by ID."""

    def __init__(self) -> None:
        self._since_us = 0  # until `begin`
        self._answered_us: dict[str, int] = {}

    def begin(self, now_us: int) -> None:
        """Count every silence from here on."""
        self._since_us = now_us

    def heard(self, node: str, now_us: int) -> None:
        """Take in that a node answers."""
        self._answered_us[node] = now_us

    def forget(self, node: str) -> None:
        """Forget a node that is out of the cluster."""
        self._answered_us.pop(node, None)

    def of(self, nodes: Iterable[str], now_us: int) -> dict[str, int]:
        """Return for how long each of these nodes has been silent; who answers is not in it."""
        found = {}
        for node in nodes:
            silent_us = now_us - max(self._since_us, self._answered_us.get(node, self._since_us))
            if silent_us >= SILENT_US:
                found[node] = silent_us
        return found
