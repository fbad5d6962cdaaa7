"""Current and former leaders, observed from outside, for the workload, the totals and the run's report."""

from dataclasses import dataclass
from typing import Any

from rewind_cluster.raft.elections import Role
from simulator.host import Host
from simulator.world import World

POLL_US = 20_000  # a leadership that lasts is not missed; shorter ones serve nobody


@dataclass(frozen=True, slots=True)
class Leadership:
    """The start of a host's leadership of a partition in a term."""

    at_us: int
    partition: int
    term: int
    host: int


class Leaderships:
    """An observer that polls the leaders of a world's partitions."""

    def __init__(self, world: World) -> None:
        self.seen: list[Leadership] = []
        self._world = world
        self._newest: dict[int, Leadership] = {}
        self._before: dict[int, list[int]] = {}  # by partition, the hosts that led, newest last
        self._highest_terms: dict[int, int] = {}  # by partition; unlike a poll, this misses no leader
        world.listeners.append(self._heard)

    def _heard(self, _host: Host, event: str, facts: dict[str, Any]) -> None:
        if event == "leader":
            self._highest_terms[facts["partition"]] = max(facts["term"], self._highest_terms.get(facts["partition"], 0))

    def undisputed_term(self, host: Host, partition: int) -> int:
        """Return the term in which a host leads a partition, or 0 if it does not or has a successor."""
        replica = self._world.replica(host, partition)
        term = replica.raft.led_term if replica else 0
        return term if term >= self._highest_terms.get(partition, 0) else 0

    def watch(self) -> None:
        """Poll now, and at intervals until the run ends."""
        for host in self._world.hosts:
            if host.node is None:
                continue
            for partition, replica in host.node.state.replicas.items():
                if replica.raft.role is Role.LEADER:
                    self._saw(host, partition, replica.raft.term)
        self._world.at(self._world.now_us + POLL_US, self.watch)

    def _saw(self, host: Host, partition: int, term: int) -> None:
        newest = self._newest.get(partition)
        if newest is not None and newest.term >= term:
            return
        leadership = Leadership(self._world.now_us, partition, term, host.number)
        self._newest[partition] = leadership
        self.seen.append(leadership)
        self._before.setdefault(partition, []).append(host.number)
        self._world.note("leader", partition=partition, term=term, host=host.name)

    @property
    def changes(self) -> int:
        """How often a partition's leadership went from one host to another, or to the same in a later term."""
        return len(self.seen) - len(self._newest)

    def suspect(self, partition: int, choice: int) -> Host:
        """Return a host that may wrongly think it leads a partition: one that does, else one that did, else any."""
        hosts = self._world.hosts
        newest = self._newest.get(partition)
        if newest is None:
            return hosts[choice % len(hosts)]
        deluded = [host for host in hosts if self._is_deluded(host, partition, newest.term)]
        if deluded:
            return deluded[choice % len(deluded)]
        former = [number for number in self._before[partition] if number != newest.host]
        return hosts[former[-1]] if former and choice % 3 else hosts[newest.host]

    @staticmethod
    def _is_deluded(host: Host, partition: int, newest_term: int) -> bool:
        replica = host.node.state.replicas.get(partition) if host.node is not None else None
        return replica is not None and replica.raft.role is Role.LEADER and replica.raft.term < newest_term
