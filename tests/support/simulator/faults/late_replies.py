"""Heartbeat replies that reach a leader only after another has been elected and has taken appends.

They prove that it led when it began that round of heartbeats, but not when later reads arrived (Ongaro's thesis, 6.4).
"""

from typing import TYPE_CHECKING, Any

from simulator.faults.contests import Contest

if TYPE_CHECKING:
    from simulator.host import Host


class LateReplies(Contest):
    """Withholds the replies to a leader, then cuts it off, and delivers one follower's replies before it steps down.

    The followers start a fast failover, as they do when their own connections to the leader drop.
    """

    CUT_OFF_US = (50_000, 60_000)  # long enough for a read to begin a round
    CAMPAIGN_US = (100_000, 110_000)
    DELIVERY_US = (300_000, 600_000)  # after the election, and within the old leader's election timeout

    def begin(self) -> None:
        """Withhold all that the followers send to the leader."""
        leader = self.world.leader(self.partition)
        if leader is None:
            return
        self._leader = leader
        self._followers = [host for host in self.world.hosts if host is not leader]
        for follower in self._followers:
            self.world.network.cut(follower, leader)
        self.later(self.CUT_OFF_US, self._cut_off)
        self.later(self.CAMPAIGN_US, self._report_leader_lost)
        self.world.listeners.append(self._heard)

    def _cut_off(self) -> None:
        for follower in self._followers:
            self.world.network.cut(self._leader, follower)

    def _report_leader_lost(self) -> None:
        for follower in self._followers:
            replica = self.world.replica(follower, self.partition)
            if replica is not None and follower.node is not None:
                replica.raft.peer_dropped(replica.raft.leader, follower.monotonic_us)
                follower.node.state.touch(replica)
                follower.wake()

    def _heard(self, host: "Host", event: str, facts: dict[str, Any]) -> None:
        """Deliver the replies of the followers that did not win. The winner's would be followed by its new term."""
        if self.over or event != "leader" or facts["partition"] != self.partition or facts["leader"] != host.node_name:
            return
        for follower in self._followers:
            if follower is not host:
                self.later(self.DELIVERY_US, self.world.network.heal, follower, self._leader)
        self._followers = []
