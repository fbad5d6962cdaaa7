"""What moving replicas costs a node: sending copies, taking them, and deleting what has gone elsewhere.

All three are done in slices, within one `copy-share` of the node's time. While none is under way a turn pays nothing.
"""

from rewind_cluster.names import CONTROL
from rewind_cluster.raft.options import FOREVER_US
from rewind_node.partition.replica import Replica
from rewind_node.placement.replica_lifecycle import ReplicaDeletion
from rewind_node.state import State

BUSY_US = 500_000  # since clients last had work done: a follower may hear of appends only with each heartbeat
QUIET_US = 10_000_000  # without any: then nobody is expected to meet a long turn
COST_US_MAX = 50_000  # of a slice: a turn that took longer was held up by something else
SMOOTHING = 8  # turns that count for the usual one


class DutyCycle:
    """A share of a node's time: after a turn with a slice of work that can wait comes a pause, while clients have work.

    What a slice costs is measured, the disk's part included, so the share means the same on any machine and for any
    data.

    When the next slice may be done: at `next_us`.
    """

    def __init__(self, now_us: int) -> None:
        self.next_us = now_us
        self._served_us = now_us - QUIET_US
        self._usual_us = 0  # of a turn without a slice

    def served(self, now_us: int) -> None:
        """Take in that work was done for clients."""
        self._served_us = now_us

    def is_quiet(self, now_us: int) -> bool:
        """Return whether clients have wanted nothing for long."""
        return now_us - self._served_us >= QUIET_US

    def passed(self, turn_us: int) -> None:
        """Take in how long a turn without a slice took."""
        self._usual_us += (turn_us - self._usual_us) // SMOOTHING

    def spent(self, began_us: int, turn_us: int, percent: int) -> None:
        """Take in a turn with a slice: what it took beyond the usual is the slice's, and a quarter at least."""
        if began_us - self._served_us < BUSY_US:
            cost_us = min(max(turn_us - self._usual_us, turn_us // 4), COST_US_MAX)
            self.next_us = began_us + cost_us * 100 // percent


class RebalanceThrottle:
    """One node's. While `under_way`, each turn has a call of `work`, and ends with one of `turn_took`."""

    def __init__(self, state: State, departures: ReplicaDeletion) -> None:
        self.under_way = False
        self.deadline_us = FOREVER_US  # when a slice needs a turn
        self._state = state
        self._departures = departures
        self._share = DutyCycle(state.now_us)
        self._senders: list[Replica] = []  # leaders with learners
        self._reads = 0  # taken until the last look, with the events that were pushed
        self._ends: dict[tuple[int, int], int] = {}  # of logs then, by partition and last term
        self._sliced = False  # in this turn

    def look(self) -> None:
        """See, ten times a second, what there is to do and whether clients have work done."""
        state = self._state
        data = [each for partition, each in state.replicas.items() if partition != CONTROL]
        if self._has_served(data):
            self._share.served(state.now_us)
        self._senders = [
            each
            for each in data
            if each.leading and len(each.raft.membership.members) > len(each.raft.membership.voters)
        ]
        self.under_way = bool(self._senders or state.backlogs) or self._departures.due is not None

    def _has_served(self, replicas: list[Replica]) -> bool:
        """Return whether clients have read or written since the last look; what elections and moves log is not that."""
        reads, ends = self._reads, self._ends
        rafts = {
            (each.partition, each.raft.log.last_term): each.raft
            for each in replicas
            if each.partition not in self._state.backlogs
        }
        self._reads = self._state.metrics.events_pushed + sum(each.reads_taken for each in replicas)
        self._ends = {key: raft.log.last_index for key, raft in rafts.items()}
        return self._reads > reads or any(
            self._ends[key] > max(end, rafts[key].membership_index) for key, end in ends.items() if key in rafts
        )

    def work(self) -> bool:
        """Do a slice of each chore if it is time to; return whether the store must commit in this turn."""
        wait = self._state.now_us < self._share.next_us
        going = None if wait else self._departures.due
        if going is not None:
            self._departures.delete_slice(going)
        self._sliced = any([going is not None, self._send(wait=wait), self._take(wait=wait)])
        return going is not None

    def _send(self, *, wait: bool) -> bool:
        for replica in self._senders:
            replica.raft.pace_copies(wait=wait)
        due = [] if wait else [replica for replica in self._senders if replica.raft.has_copy_due]
        for replica in due:
            self._state.touch(replica)
        return bool(due)

    def _take(self, *, wait: bool) -> bool:
        state, taken = self._state, False
        for partition, backlog in list(state.backlogs.items()):
            replica = state.replicas[partition]
            votes = replica.raft.replica in replica.raft.membership.voters
            if backlog and (votes or backlog.ends_copy or not wait):  # at the end appends may wait for it any moment
                (backlog.take_all if votes or self._share.is_quiet(state.now_us) else backlog.take_slice)(state.now_us)
                state.touch(replica)
                taken = taken or not backlog.ends_copy
            if votes:
                del state.backlogs[partition]
        return taken

    def turn_took(self, turn_us: int) -> None:
        """Take in how long this turn took, and see when the next slice is due."""
        state = self._state
        assert state.map is not None
        if self._sliced:
            self._share.spent(state.now_us, turn_us, state.map.settings.copy_share)
        else:
            self._share.passed(turn_us)
        waiting = [backlog for backlog in state.backlogs.values() if backlog]
        if any(backlog.ends_copy for backlog in waiting):
            self.deadline_us = 0
        elif waiting or self._departures.due is not None or any(each.raft.has_copy_due for each in self._senders):
            self.deadline_us = self._share.next_us
        else:
            self.deadline_us = FOREVER_US
