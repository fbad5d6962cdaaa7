"""The demo's failover: a third into the import, the node that leads the most partitions is killed with `kill -9`.

It is restarted once its partitions have new leaders. The main thread calls `advance` and `tick`; each polls the cluster
briefly and returns.
"""

import time
from collections.abc import Callable
from typing import Any

from rewind_cluster.names import CONTROL
from rewind_node.exits import NodeExit
from rewind_node.tools.local.local_cluster import LocalCluster, LocalNode

KILL_AT = 1 / 3  # the leader is killed once this share of the events is acknowledged
POLL_INTERVAL_S = 0.2
TAKEOVER_TIMEOUT_S = 60.0


class NoTakeoverError(NodeExit):
    """The killed node's partitions did not get new leaders in time."""


class LeaderLoss:
    """Kills one leader of `cluster` when a third of `total` events is acknowledged. `print_line` prints a line."""

    def __init__(self, cluster: LocalCluster, total: int, print_line: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._kill_at = total * KILL_AT
        self._print = print_line
        self._victim: LocalNode | None = None
        self._polled_at = 0.0
        self._replaced = False  # other nodes lead the killed node's partitions, and it was restarted
        self.led: tuple[int, ...] = ()  # the data partitions that the killed node led

    @property
    def killed(self) -> str | None:
        """The name of the killed node, None if none was killed."""
        return self._victim.name if self._victim else None

    def advance(self, acknowledged: int) -> None:
        """Kill the leader once enough events are acknowledged. Later calls only call `tick`."""
        if self._victim is None:
            if acknowledged >= self._kill_at:
                self._kill_leader(acknowledged)
            return
        self.tick()

    def tick(self) -> None:
        """Restart the killed node if its partitions have new leaders."""
        if self._victim is None or self._replaced or time.monotonic() - self._polled_at < POLL_INTERVAL_S:
            return
        self._polled_at = time.monotonic()
        status = self._cluster.status(but=self._victim)
        leaders = leaders_of(status) if status else {}
        if not all(leaders.get(partition) not in (None, self._victim.name) for partition in self.led):
            return
        self._replaced = True
        self._cluster.start_node(self._victim)
        new_leaders = ", ".join(sorted({str(leaders[partition]) for partition in self.led}))
        self._print(f"  {new_leaders} took over; {self._victim.name} is started again.")

    def finish(self) -> None:
        """Wait until the partitions have new leaders and the killed node is ready again."""
        if self._victim is None:
            return
        deadline = time.monotonic() + TAKEOVER_TIMEOUT_S
        while not self._replaced:
            if time.monotonic() > deadline:
                raise NoTakeoverError(f"nobody took over from {self._victim.name} within {TAKEOVER_TIMEOUT_S:.0f} s")
            time.sleep(POLL_INTERVAL_S)
            self.tick()
        self._cluster.wait_ready()
        self._print(f"  {self._victim.name} has caught up and serves again.")

    def _kill_leader(self, acknowledged: int) -> None:
        status = self._cluster.status()
        leaders = leaders_of(status) if status else {}
        names = [leader for partition, leader in leaders.items() if leader is not None and partition != CONTROL]
        if not names:
            return  # an election is in progress; retry at the next progress report
        name = max(sorted(set(names)), key=names.count)
        victim = self._cluster.node(name)
        pid = victim.pid
        self._cluster.kill(victim)
        self._victim = victim
        self.led = tuple(p for p, leader in sorted(leaders.items()) if leader == name and p != CONTROL)
        which = "partition" if len(self.led) == 1 else "partitions"
        partitions = ", ".join(map(str, self.led))
        self._print(f"  kill -9 {pid} after {acknowledged:,} events: {name} is gone, which led {which} {partitions}.")


def leaders_of(status: dict[str, Any]) -> dict[int, str | None]:
    """Return the leader of each partition in a `/api/status` document."""
    return {partition["partition"]: partition["leader"] for partition in status["partitions"]}
