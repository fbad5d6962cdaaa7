"""Recent changes of nodes and leaders, as this node has observed them since its start. They are kept in memory only."""

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import NamedTuple

from rewind_cluster.status import HistoryStatus
from rewind_cluster.util.formatting import partition_list

ENTRIES_MAX = 20  # enough for a rolling restart of three nodes


class Observed(NamedTuple):
    """A node at one moment. `process` differs after a restart, and is empty where it is not known."""

    name: str
    state: str
    process: bytes


class History:
    """The most recent changes, and the time at which each node entered its state."""

    def __init__(self) -> None:
        self._entries: deque[tuple[int, str]] = deque(maxlen=ENTRIES_MAX)
        self._nodes: dict[str, tuple[Observed, int]] = {}  # node ID → its last observation, and when that changed
        self._leaders: dict[int, str] = {}

    def observe(self, nodes: Mapping[str, Observed], leaders: Mapping[int, str], now_us: int) -> None:
        """Record the changes since the last call. `nodes` is by node ID, and `leaders` has node names by partition."""
        before, self._nodes = self._nodes, {}
        for node_id, node in nodes.items():
            old, since_us = before.get(node_id, (None, now_us))
            # The first call reports nothing, because otherwise every node would seem to have just joined.
            if change := _change(old, node) if before else "":
                self._entries.append((now_us, f"{node.name} {change}"))
                since_us = now_us
            # While the process is unknown the last known one is kept, so that a restart is noticed afterwards.
            self._nodes[node_id] = node._replace(process=node.process or (old.process if old else b"")), since_us
        self._entries.extend((now_us, f"{before[gone][0].name} was removed") for gone in before if gone not in nodes)
        moved: dict[str, list[int]] = defaultdict(list)
        for partition, name in leaders.items():
            if self._leaders.get(partition, name) != name:
                moved[name].append(partition)
        self._leaders.update(leaders)
        self._entries.extend((now_us, f"{name} became leader of {partition_list(led)}") for name, led in moved.items())

    def state_s(self, node_id: str, state: str, now_us: int) -> int:
        """Return for how many seconds a node has been observed in this state."""
        node, since_us = self._nodes.get(node_id, (None, now_us))
        return (now_us - since_us) // 1_000_000 if node and node.state == state else 0

    def rows(self, now_us: int) -> list[HistoryStatus]:
        """Return the changes, the newest first."""
        return [{"ago_s": (now_us - at_us) // 1_000_000, "text": text} for at_us, text in reversed(self._entries)]


def _change(old: Observed | None, new: Observed) -> str:
    if old is None:
        return "joined"
    if old.process and new.process and old.process != new.process:
        return "restarted"
    return f"is {new.state}" if old.state != new.state else ""
