"""The controller: what the leader of partition 0 writes into the map by itself, one entry at a time.

It has no plan in memory. Each entry follows from the map and from who answers, so another leader goes on from wherever
this one stopped; only silences, and the time for which all has been well, are counted anew.
"""

from collections.abc import Sequence

from rewind_cluster import levels
from rewind_cluster.client_messages import Code
from rewind_cluster.control_group import next_control_step
from rewind_cluster.control_records import Change, LevelRise, Settled
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.planner import next_changes
from rewind_node.partition.control_partition import ControlPartition
from rewind_node.peers.whereabouts import unlogged
from rewind_node.placement.readiness import ready_replicas
from rewind_node.placement.silences import VOTE_SILENCE_US
from rewind_node.placement.situation import current_situation
from rewind_node.placement.steps import may_change, take_step
from rewind_node.state import State

PLAN_INTERVAL_US = 1_000_000  # planning takes milliseconds where there are a thousand partitions
RISE_AFTER_US = 600_000_000  # of all being well: time to see whether the last upgrade was a good idea


class Controller:
    """What partition 0's leader does ten times a second."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._term = 0  # in which this node controls, 0 while it does not
        self._plan_us = 0
        self._planned_index = 0
        self._well_since_us = 0
        state.silences.begin(state.now_us)  # else a node not heard since the start is silent since the machine's boot

    def work(self) -> None:
        """Take the next step in partition 0's own group, and write the next change."""
        state, control = self._state, self._state.control
        if control is None or not control.leading:
            self._term = 0
            return
        if control.led_term != self._term:
            self._term = control.led_term
            self._well_since_us = self._plan_us = state.now_us
            state.silences.begin(state.now_us)
        control.learn_nodes(unlogged(state))  # not before silences are counted anew: a name goes by them
        if not control.idle or self._follow_nodes(control):
            return
        if changes := self._due():
            control.change(lambda: changes, _nobody)  # still in this turn, so that nothing is applied before

    def _follow_nodes(self, control: ControlPartition) -> bool:
        """Give each node a replica of partition 0, and votes to those that answer and stay; say if one was due."""
        state = self._state
        if not may_change(control, state.now_us):
            return True
        silences = state.silences.of(control.map.nodes, state.now_us)
        patience_us = min(VOTE_SILENCE_US, control.map.settings.replace_after_us or VOTE_SILENCE_US)
        silent = [node for node, silent_us in silences.items() if silent_us >= patience_us and node != state.me.id]
        raft = control.raft
        change = next_control_step(raft.membership, control.map, ready_replicas(state, raft), silent, raft.replica)
        return change is not None and take_step(state, control, change, change.voters)

    def _due(self) -> Sequence[Change]:
        """Return the first changes that are due."""
        cluster_map = self._state.map
        assert cluster_map is not None
        if first := cluster_map.first_changes():
            return first
        if cluster_map.level < levels.PROGRAM and (rise := self._rise()):
            return rise
        if cluster_map.level < levels.PLACES:
            return []
        return self._settled() or self._planned()

    def _settled(self) -> list[Change]:
        """Return that groups are where they should be, by the word of their leaders."""
        state = self._state
        assert state.map is not None
        moving = {partition: state.map.placement(partition).index for partition in state.map.moving}
        if not moving:
            return []
        reached = set(state.reached.items())
        for report in state.peers.reports.values():
            reached.update((row.partition, row.place) for row in report.replicas if row.partition in moving)
        return [Settled(*each) for each in sorted(reached.intersection(moving.items()))]

    def _planned(self) -> list[Change]:
        state = self._state
        assert state.map is not None
        if state.now_us < self._plan_us and state.map.index == self._planned_index:
            return []
        self._plan_us, self._planned_index = state.now_us + PLAN_INTERVAL_US, state.map.index
        return next_changes(current_situation(state))

    def _rise(self) -> list[Change]:
        """Return the rise to a new level, some time after the last upgrade, if all has been well since."""
        state = self._state
        assert state.map is not None
        possible = state.map.possible_level()
        if possible <= state.map.level or state.map.settings.hold_level or not self._is_well():
            self._well_since_us = state.now_us
        if state.now_us - self._well_since_us < RISE_AFTER_US:
            return []
        return [LevelRise(possible)]

    def _is_well(self) -> bool:
        """Return whether all nodes answer, and none has a damaged replica.

        A data partition's replica that cannot be repaired does not count: it is replaced only once the level has risen.
        """
        state = self._state
        assert state.map is not None
        others = [node for node in state.map.nodes if node != state.me.id]
        damaged = [(partition, repair.hopeless) for partition, repair in state.repairs.items()]
        for report in state.peers.reports.values():
            damaged += [(row.partition, row.lost) for row in report.replicas if row.role == "quarantined"]
        return all(map(state.peers.is_up, others)) and all(lost and partition != CONTROL for partition, lost in damaged)


def _nobody(_code: Code, _text: str) -> None:
    """Tell nobody: what has not come of it is found due again."""
