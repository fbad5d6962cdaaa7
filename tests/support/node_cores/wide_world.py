"""A simulated cluster of many nodes in three zones, with the shipped timeouts and no listeners to its turns."""

from collections import Counter
from typing import Any

from simulator.host import Host

from node_cores.small_world import SmallWorld
from rewind_node.health.readiness import reasons_not_ready

ZONES = 3
POLL_US = 50_000


class WideWorld(SmallWorld):
    """`logged` counts the nodes' log events by their text."""

    def __init__(self, nodes: int, **shape: Any) -> None:
        super().__init__(keep_trace=False, nodes=nodes, elastic=True, ntp=True, **shape)
        self.turn_listeners.clear()
        self.hosts.pop()  # the spare
        for host in self.hosts:
            host.labels["zone"] = f"zone-{host.number % ZONES}"
        self.logged: Counter[str] = Counter()
        self.listeners.append(lambda _host, event, _facts: self.logged.update([event]))

    def trace(self, *_: int) -> None:
        """Keep no trace, which would take a tenth of the time."""

    def leaders(self) -> dict[int, Host]:
        """Return the leader of each partition that has one."""
        return {
            partition: host
            for host in self.hosts
            if host.node is not None
            for partition, replica in host.node.state.replicas.items()
            if replica.leading and replica.raft.committed_in_term
        }

    def serves(self) -> bool:
        """Return whether each partition has a leader and each client its context."""
        return len(self.leaders()) > self.shape.partitions and all(each.calls for each in self.clients)

    def await_ready(self, *hosts: Host) -> None:
        """Let time pass until some hosts are up and ready."""
        self.until(lambda: all(host.node and not reasons_not_ready(host.node.state) for host in hosts), poll_us=POLL_US)
