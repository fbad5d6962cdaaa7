"""Retention enforcement: when the leaders of data partitions log watermarks.

A (low) watermark is a log record that expires a context's events up to a position. No replica expires events by its own
clock, so all expire the same ones. An event is *due* once it exceeds the retention policy. Once per *step*, an interval
of ten seconds or more, a leader logs what was due a step ago. A reader that starts at the oldest event that is not due
therefore has a step's head start, and an event expires at most two steps late.

Expiry cannot be undone, so every doubt pauses it: a map that partition 0's leader has not confirmed lately, or a clock
that is ahead of the others. For clocks that jump forward, see `retention_clock`. A deleted context does not wait for a
step: its *final* watermark, which expires all its events, is logged at once.
"""

from dataclasses import dataclass
from math import ceil

from rewind_cluster import feature_levels
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import Retention
from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.names import CONTROL
from rewind_cluster.util.formatting import format_age
from rewind_node.health.reports import set_warnings
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.deletion.expiry import due_position, watermark_up_to
from rewind_node.state import State, is_map_current
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.trackers.retention_clock import RetentionClock

STEP_US = 10_000_000
STEPS_PER_AGE = 100  # A long `max_age` has longer steps, because each watermark leads to a snapshot and a compaction.
POLL_US = 100_000  # The node calls `work` at this interval, so steps are shortened by it in order never to be late.
CONFIRMATION_US = 2_000_000  # Partition 0's leader reports every second, so this allows for one late report.
LAG_SHARE = 0.8  # A group is reported when it lags by this share of its context's retention.


@dataclass(slots=True)
class _Step:
    """The current step of one limit in one partition: `position` was due when it began, and expires at `end_us`."""

    position: int
    end_us: int


class RetentionEnforcer:
    """The enforcement of retention in the partitions that this node leads."""

    def __init__(self, state: State) -> None:
        self._state = state
        # A key is a partition and a policy with only one of its limits. So a changed policy begins a new step.
        self._steps: dict[tuple[int, Retention], _Step] = {}
        # The situation is the map's index, and the partitions that this node leads with their terms.
        # The steps are advanced again when it changes, or at `_next_us`, when the first of them ends.
        self._situation: object = None
        self._next_us = 0
        self._is_waiting = False  # A step cannot begin or end until the disk has delivered a page.
        self._lagging: set[tuple[int, int, str]] = set()  # The groups that are reported: partition, context and name.
        # The times of the last call of `work`, and of the first call after the process was last suspended.
        self._worked_us = self._awake_us = state.now_us
        self._clock = RetentionClock(state.store, state.now_us, state.wall_us)
        self._check_us = 0  # Deleted contexts and warnings are next checked at this time.

    def work(self) -> None:
        """Log the watermarks that are due; to be called every `POLL_US`."""
        state, cluster_map = self._state, self._state.map
        time_us = self._read_clock()
        if cluster_map is None or cluster_map.level < feature_levels.V0_3:
            return
        if not cluster_map.retentions and not cluster_map.deleted_at:
            return
        replicas = [replica for replica in state.replicas.values() if isinstance(replica, DataPartition)]
        for replica in replicas:
            replica.retention_time_us = time_us
        leaders = [replica for replica in replicas if replica.leading]
        # The empty node ID stands for this node.
        if self._is_map_confirmed() and not state.clocks.ahead_us(""):
            self._advance_steps(leaders, cluster_map)
        else:
            self._steps, self._next_us = {}, 0
        if self._check_us <= state.now_us:
            self._check_us = state.now_us + STEP_US // 10
            self._end_deleted_contexts(leaders)
            limits_age = any(each.max_age_us for each in cluster_map.retentions.values())
            if (limits_age or self._is_map_confirmed()) and not state.storage_exhausted:
                self._clock.store(state.now_us, is_needed=limits_age)
            self._warn(leaders, cluster_map, limits_age=limits_age)

    def resume(self) -> None:
        """Continue the searches that have waited for the disk."""
        if self._is_waiting:
            self._is_waiting = False
            self.work()

    # Reasons to pause.

    def _read_clock(self) -> int:
        """Return the current time for computing the age of events."""
        state = self._state
        now_us = state.now_us
        if now_us - self._worked_us > CONFIRMATION_US:
            self._awake_us = now_us
        self._worked_us = now_us
        reports = state.peers.reports.values()
        others_us = (each.status.retention_time_us for each in reports if now_us - each.heard_us <= CONFIRMATION_US)
        wall_us = min(state.wall_us, state.clocks.agreed_us(now_us))
        # The retention clock guards against forward jumps of the wall clock, with the help of the other nodes'
        # readings.
        state.retention_time_us = self._clock.read(now_us, wall_us, others_us)
        return state.retention_time_us

    def _is_map_confirmed(self) -> bool:
        """Return whether the map is known to be current, so that none of its policies can be an outdated one."""
        state = self._state
        # A process that was suspended finds old reports in its sockets, which look as if they had just been sent.
        if state.now_us - self._awake_us < CONFIRMATION_US or not is_map_current(state):
            return False
        if state.control is not None and state.control.leading:
            return True
        return state.now_us - state.peers.reports[state.leaders.of(CONTROL)[1]].heard_us <= CONFIRMATION_US

    # Watermarks.

    def _advance_steps(self, leaders: list[DataPartition], cluster_map: ClusterMap) -> None:
        """Go through all policies, but only if a step has ended or something has changed: there may be thousands."""
        state = self._state
        situation = cluster_map.index, [(replica.partition, replica.led_term) for replica in leaders]
        if situation == self._situation and state.now_us < self._next_us:
            return
        previous, self._steps, self._is_waiting = self._steps, {}, False
        for replica in leaders:
            # `guard` returns False if it has quarantined the replica.
            if not replica.guard(self._expire, replica, cluster_map, previous):
                state.touch(replica)
        self._situation = None if self._is_waiting else situation
        self._next_us = min((step.end_us for step in self._steps.values()), default=state.now_us + STEP_US)

    def _expire(
        self, replica: DataPartition, cluster_map: ClusterMap, previous: dict[tuple[int, Retention], _Step]
    ) -> None:
        """Carry a leader's steps over from `previous`, and log a watermark for each that has ended."""
        state = self._state
        for context, max_age_us, max_events in cluster_map.retentions.values():
            limits = [Retention(context, max_events=max_events)] if max_events else []
            if max_age_us:
                limits.append(Retention(context, max_age_us))
            for limit in limits:
                step = previous.get((replica.partition, limit))
                if step is None or step.end_us <= state.now_us:
                    step = self._next_step(replica, limit, step)
                if step is not None:
                    self._steps[replica.partition, limit] = step

    def _next_step(self, replica: DataPartition, limit: Retention, ended: _Step | None) -> _Step | None:
        """Log the watermark of a step that has ended, and return the next step. If that must wait, return `ended`."""
        state = self._state

        def search() -> tuple[int, LowWatermark | None]:
            due = due_position(replica.index, state.ranges, limit, replica.retention_time_us)
            # An event must still be due now, because the clock may have been wrong when the step began.
            position = 0 if ended is None else min(ended.position, due)
            return due, watermark_up_to(replica.index, state.store, limit.context, position)

        found = state.store.engine.cache.attempt((self, replica.partition), search)
        if found is WAITING:
            self._is_waiting = True
            return ended
        due, watermark = found
        if watermark is not None and not self._log(replica, watermark):
            return ended
        step_us = max(STEP_US, limit.max_age_us // STEPS_PER_AGE)
        return _Step(due, state.now_us + step_us - 2 * POLL_US)

    def _log(self, replica: DataPartition, watermark: LowWatermark) -> bool:
        """Have events expire. Return False if the leader cannot log anything now."""
        self._state.touch(replica)
        return replica.log_watermark(watermark)

    def _end_deleted_contexts(self, leaders: list[DataPartition]) -> None:
        for replica in leaders:
            if replica.end_deleted_contexts():
                self._state.touch(replica)

    # Warnings.

    def _warn(self, leaders: list[DataPartition], cluster_map: ClusterMap, *, limits_age: bool) -> None:
        state = self._state
        lines = []
        # A node that has just started has not heard the others' retention clocks yet.
        if limits_age and (jump_us := self._clock.suspicious_jump_us) and self._is_map_confirmed():
            lines.append(
                f"its clock has jumped forward by {format_age(jump_us // 1_000_000)}, or the cluster was down for so "
                "long; retention by age ignores that for an hour: if the time is wrong, correct it before events "
                "expire early"
            )
        before, self._lagging = self._lagging, set()
        for replica in leaders:
            if not replica.guard(self._find_lagging_groups, replica, cluster_map, before):
                state.touch(replica)
        lagging = {(cluster_map.contexts[context].name, group) for _, context, group in self._lagging}
        lines += [
            f"group {group} of context {context} lags by over four fifths of the retention, and stops when events "
            f"expire before it has them: see rewind group show {group}"
            for context, group in sorted(lagging)
        ]
        if lines or "retention" in state.warnings:
            set_warnings(state, "retention", lines)

    def _find_lagging_groups(
        self, replica: DataPartition, cluster_map: ClusterMap, before: set[tuple[int, int, str]]
    ) -> None:
        """Add a leader's groups to `_lagging`. While the search for one waits for the disk, it stays as `before`."""
        state = self._state
        for (context, group), group_state in replica.index.groups.items():
            if (policy := cluster_map.retentions.get(context)) is not None:
                # Rounding up keeps a small limit from becoming 0, which is no limit.
                shortened = Retention(context, ceil(policy.max_age_us * LAG_SHARE), ceil(policy.max_events * LAG_SHARE))
                key, time_us = (replica.partition, context, group), replica.retention_time_us
                due = state.store.engine.cache.attempt(
                    key, due_position, replica.index, state.ranges, shortened, time_us
                )
                if key in before if due is WAITING else group_state.settled_through < due:
                    self._lagging.add(key)
