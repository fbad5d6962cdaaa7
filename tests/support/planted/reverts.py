"""Bugs in the handling of disks that go back in time, and of damage on every replica."""

from collections.abc import Callable
from functools import partial

from simulator.faults import reverted_disks, scattered_damage
from simulator.plan import Plan
from simulator.profiles import draw_plan

from planted.plant import Change, Plant, Returns
from rewind.cli import needed_data
from rewind.cli.status import _reported_within
from rewind.core.groups import member
from rewind.core.pool.routing import Routing
from rewind.core.subscriptions import Subscriptions
from rewind_cluster.planning.planner import _Planner
from rewind_cluster.raft import acceptance
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.raft import Raft
from rewind_node.core.damaged_replicas import DamagedReplicas
from rewind_node.core.handlers import subscriptions
from rewind_node.core.handlers.group_protocol import GroupProtocol
from rewind_node.core.handlers.peer_protocol import PeerProtocol
from rewind_node.formation import longer_logs, other_clusters
from rewind_node.formation.outdated_logs import OutdatedLogs
from rewind_node.formation.revert_detection import RevertDetector
from rewind_node.health import reverts
from rewind_node.maintenance.compactor import Compactor
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.deletion import entry_compaction
from rewind_node.partition.log_comparison import LogComparison
from rewind_node.partition.repair import Repair
from rewind_node.placement.replica_lifecycle import ReplicaDeletion
from rewind_node.placement.withdrawn_logs import WithdrawnLogs
from rewind_node.state.write_counts import History, WriteCounts

DETECTION, DIVERGED = "node/formation/test_revert_detection.py", "node/partition/test_diverged_logs.py"
OUTDATED, READERS = "node/formation/test_outdated_logs.py", "node/partition/test_lost_events.py"
CHECK = "client/cli/test_needed_data.py"
NO_WITNESS = Returns(RevertDetector.reported)
NO_DIVERGENCE = (
    Returns(RaftLog.protect),
    Change(
        Repair._verify,
        """
        - if self.conflict and not self._last_corrupt and not self.repaired:
        + if False:
        """,
    ),
)


def _plant(name: str, what: str, why: str, promise: int, *changes: Change | Returns) -> Plant:
    return Plant(name, what, why, promise, (), changes)


PLANTS = (
    _plant(
        "write counts not witnessed",
        "a node does not store the counts that the others report",
        "a reverted node elects a leader that lacks acknowledged events",
        1,
        NO_WITNESS,
    ),
    _plant(
        "outdated node takes part",
        "a node that is marked as outdated keeps its replicas in service",
        "it elects a leader that lacks acknowledged events",
        1,
        Returns(DamagedReplicas.stop_all),
        Returns(DamagedReplicas.must_stop, value=False),
    ),
    _plant(
        "discarded without a majority",
        "an outdated node empties its directory whether or not the others can do without it",
        "two of three do so, and the partitions lose their majority for good",
        1,
        Returns(RevertDetector._is_covered, value=True),
        Returns(OutdatedLogs.compare, value=True),
    ),
    _plant(
        "outdated node never rejoins",
        "an outdated node does not decide to empty its directory",
        "one reverted node among healthy ones needs an operator",
        0,
        Returns(RevertDetector._decide_discard),
    ),
    _plant(
        "earlier incarnations forgotten",
        "a history keeps only its newest incarnation",
        "a sound node is marked when a witness has missed its last incarnation",
        0,
        Change(
            History.advanced,
            """
            - incarnations = (*(each for each in self.incarnations if each.incarnation != incarnation), count)
            + incarnations = (count,)
            """,
        ),
    ),
    _plant(
        "diverged log repaired",
        "a conflict with an intact, committed log is taken for corruption",
        "the last copy of acknowledged events is overwritten",
        1,
        *NO_DIVERGENCE,
    ),
    _plant(
        "idle leader hides a longer log",
        "a leader ignores that a follower has more entries of its term than itself",
        "lost entries are not reported while their partition is idle",
        1,
        Returns(Raft.propose_noop),
    ),
    _plant(
        "own gap hides a longer log",
        "a leader keeps its term although a follower has committed more of it",
        "the follower acknowledges entries that it does not store",
        1,
        Change(
            longer_logs.probe_longer_logs,
            """
            - if row.commit > raft.log.last_index:
            + if False:
            """,
        ),
    ),
    _plant(
        "gap hides a diverged log",
        "an intact log that cannot be applied after a gap is taken for corrupt",
        "the replica is replaced, and the last copy of acknowledged events is deleted",
        1,
        Change(
            DamagedReplicas.start_repair,
            """
            - if reason == history.reason or history.repairs >= REPAIRS_MAX:
            + if False:
            """,
        ),
    ),
    _plant(
        "only applied entries protected",
        "a replica forgets its commit index in a crash",
        "a leader of a second history truncates the last copy of acknowledged events",
        1,
        Returns(RaftLog.protect),
    ),
    _plant(
        "lost events not reported",
        "a holder follows a second history, and nobody says so",
        "the status says that all is well although acknowledged events are lost",
        1,
        NO_WITNESS,
        *NO_DIVERGENCE,
    ),
    _plant(
        "corrupt replica serves no repair",
        "only a replica in service hands out entries",
        "a partition whose replicas are all corrupt never recovers, although each entry is intact somewhere",
        8,
        Returns(PeerProtocol._send_stored_entries),
    ),
    _plant(
        "no wait for witnesses",
        "a node takes part at once after its start",
        "two reverted nodes elect each other just before the third answers",
        1,
        Returns(RevertDetector._is_shaking_hands, value=False),
    ),
    _plant(
        "hello without the witnessed count",
        "only a welcome carries the count",
        "a witness that cannot be dialled is not heard",
        1,
        Returns(RevertDetector.witnessed_at, value=[]),
    ),
    _plant(
        "one incarnation for each process",
        "a dropped connection begins no incarnation",
        "a node that has gone back with its memory catches up with the witnessed count",
        1,
        Change(
            RevertDetector.begin_incarnation,
            """
            - self._incarnation = xxh3_64_intdigest(b"%b %d" % (self._state.nonce, self._state.now_us))
            + self._incarnation = xxh3_64_intdigest(self._state.nonce)
            """,
        ),
    ),
    _plant(
        "witnessed counts outlast a rollback",
        "a node keeps what it has witnessed although an older program has run since",
        "a node that has caught up under that program is marked at the next upgrade",
        0,
        Returns(other_clusters.forget_after_rollback),
    ),
    _plant(
        "digests of known entries not compared",
        "an entry with a known index and term is skipped",
        "two histories that share a term are both served",
        2,
        Returns(acceptance._differs, value=False),
    ),
    _plant(
        "repair overwrites a diverged log",
        "fetched entries replace intact ones that are committed",
        "a flipped bit in the last copy of acknowledged events has it overwritten",
        1,
        Returns(Repair._must_keep, value=False),
    ),
    _plant(
        "stopped replicas not explained",
        "the status has no line for a diverged replica",
        "nobody learns where the last copy of acknowledged events is",
        0,
        Returns(reverts.revert_reasons, value=[]),
    ),
    _plant(
        "outdated logs not compared",
        "an outdated node takes its directory for an ancestor of the present one",
        "a newer disk with the last copy of acknowledged events is discarded",
        1,
        Returns(OutdatedLogs.compare, value=True),
        Returns(OutdatedLogs.mark_longer),
    ),
    _plant(
        "discard does not wait for the comparison",
        "an outdated node asks the leaders, but discards its data without their answers",
        "a slow answer lets the last copy of acknowledged events be discarded",
        1,
        Change(
            OutdatedLogs.compare,
            """
            - return all(confirmed) and not state.replicas
            + return not any(repair.diverged for repair in state.repairs.values())
            """,
        ),
    ),
    _plant(
        "longer outdated log not reported",
        "an outdated node waits for entries that its leader does not have yet",
        "the status promises a rejoin for the last copy of acknowledged events",
        0,
        Returns(OutdatedLogs.mark_longer),
    ),
    _plant(
        "comparison ends without a proof",
        "a corrupt entry, or a leader's gap of the same term, counts as agreement",
        "the last copy of acknowledged events is discarded",
        1,
        Change(
            LogComparison.differs,
            """
            - self.index = self._step_back(message) if earlier is None else earlier
            + self.index = earlier or 0
            """,
        ),
    ),
    _plant(
        "gap hides a term's first records",
        "compaction merges the entry after a no-op with later ones",
        "two histories of one term cannot be told apart, and the last copy of acknowledged events is discarded",
        1,
        Change(
            entry_compaction.merge_gaps,
            """
            - ends_gap = [False, *(entry.kind is not RECORDS for entry in entries[:-1])]
            + ends_gap = [False] * len(entries)
            """,
        ),
    ),
    _plant(
        "comparison steps over a term's first records",
        "the same term in a gap counts as agreement",
        "a replaced replica with the last copy of acknowledged events is deleted",
        1,
        Change(
            LogComparison._compare,
            """
            - return ours.term == theirs.term, gap_first - 1 if 0 < gap_first <= index else None
            + return ours.term == theirs.term, 0
            """,
        ),
    ),
    _plant(
        "corrupt entry not compared",
        "the digest that the next entry names is ignored",
        "one flipped bit lets the last copy of acknowledged events be discarded",
        1,
        Change(
            LogComparison._compare,
            """
            - return following.previous_digest == theirs.digest, 0
            + return True, None
            """,
        ),
    ),
    _plant(
        "shorter history not compared",
        "a replaced replica does not go back from the end of a shorter log",
        "the last copy of acknowledged events is deleted",
        1,
        Change(
            WithdrawnLogs.diverged,
            """
            - comparison.index, log.is_partial = index, True
            + pass
            """,
        ),
    ),
    _plant(
        "replica deleted during its comparison",
        "a comparison that needs many entries does not postpone the deletion",
        "the last copy of acknowledged events is deleted",
        1,
        Returns(ReplicaDeletion._postpone),
    ),
    _plant(
        "gap taken for another history",
        "an outdated entry is compared with the digest of the gap that covers it",
        "a reverted node needs an operator once the others have compacted",
        0,
        Change(
            LogComparison._compare,
            """
            - if ours.index == theirs.index:
            + if True:
            """,
        ),
    ),
    _plant(
        "outdated node deletes a withdrawn replica",
        "a replica that has moved away is deleted after its grace period, although its node is outdated",
        "that log is never compared",
        1,
        Change(
            ReplicaDeletion.poll,
            """
            - if self._state.write_counts.outdated is not None:
            + if False:
            """,
        ),
    ),
    _plant(
        "short log not repaired",
        "a repair does not fetch the entries that a copy of the node has acknowledged",
        "a node that is started with --original never serves partition 0 again",
        8,
        Change(
            Repair.__init__,
            """
            - self._end = max(self._state.applied, self._state.membership_index, acknowledged) if self._state else 0
            + self._end = max(self._state.applied, self._state.membership_index) if self._state else 0
            """,
        ),
    ),
    _plant(
        "drained node rejoins as active",
        "the successor of a drained, outdated node is not drained",
        "a machine under maintenance leads partitions",
        0,
        Change(
            _Planner._replace_by_same_name,
            """
            - drain = [StateChange(new, NodeState.DRAINED)] if stays_drained else []
            + drain = []
            """,
        ),
    ),
    _plant(
        "early snapshot waits for an operator",
        "the logs that a node has created when it joins count as writes since its revert",
        "a snapshot from before the node had joined does not rejoin",
        0,
        Returns(RevertDetector.loaded),
    ),
    _plant(
        "leader's lower position ignored",
        "a running subscription waits for a leader that is behind it",
        "its reader gets no error, although events that it has seen are lost",
        2,
        Change(
            Subscriptions._probe_answered,
            """
            - elif request.result < seen and feed.subscription in self.active:
            + elif False:
            """,
        ),
    ),
    _plant(
        "last copy compacted",
        "a node that knows of a second history goes on compacting its logs",
        "the deletions of the second history remove events of the first",
        1,
        Returns(Compactor._knows_second_history, value=False),
    ),
    _plant(
        "leader of a lost history kept",
        "a client never believes a leader of a lower term than it has known",
        "its readers cannot ask the leader, and get no error",
        2,
        Returns(Routing.doubt_leader),
    ),
    _plant(
        "seen timestamp not compared",
        "a replica serves a reader whose last position holds another event",
        "the reader skips the events that have replaced the lost ones",
        2,
        Returns(DataPartition.contradicts, value=False),
    ),
    _plant(
        "seen timestamp compared only with new events",
        "a replica that was behind compares the reader's last event only when it has a later one",
        "the reader misses the events that have replaced the lost ones for as long as the partition is idle",
        2,
        Change(
            subscriptions.Subscriptions._queue_live,
            """
            - if subscription.through < position or (subscription.seen and subscription.seen[0] <= position):
            + if subscription.through < position:
            """,
        ),
    ),
    _plant(
        "lost context awaited",
        "a reader waits for the nodes to learn of a context that a revert has lost",
        "it gets no error, and none of the events of a new context of that name",
        2,
        Returns(Subscriptions._contexts_listed),
    ),
    _plant(
        "outcomes of lost events accepted",
        "a leader does not compare what the owner of a claim has seen",
        "late acknowledgements settle the events that have replaced theirs",
        2,
        Returns(GroupProtocol._compare_history),
    ),
    _plant(
        "dropped claim not checked",
        "a member forgets what it has seen in a partition that another has taken",
        "it goes on without an error",
        2,
        Returns(member.shows_loss, value=False),
    ),
    _plant(
        "follower's lower position trusted",
        "a subscription takes any replica that is behind for a loss",
        "a lagging follower or a deposed leader ends a reader",
        0,
        Change(
            Subscriptions._check_replica,
            """
            - self._probe(feed, now_us)
            + self._fail_as_lost(feed)
            """,
        ),
    ),
    _plant(
        "unknown timestamp taken for another",
        "a position whose event is deleted or has expired contradicts the reader",
        "a deletion or retention ends a reader",
        0,
        Change(
            DataPartition.contradicts,
            """
            - return self.exact_timestamp_at(context, position) not in (0, timestamp)
            + return self.exact_timestamp_at(context, position) != timestamp
            """,
        ),
    ),
    _plant(
        "check counts the node itself",
        "`status --without` counts the named nodes among those that remain",
        "an operator gives up the only copy",
        1,
        Change(
            needed_data.reasons_to_keep,
            """
            - others = {node["id"] for node in nodes if node["state"] == "up"} - named
            + others = {node["id"] for node in nodes if node["state"] == "up"}
            """,
        ),
    ),
    _plant(
        "check trusts old reports",
        "`status --without` does not wait for reports from after its start",
        "it counts a node that has just lost power",
        1,
        Returns(_reported_within, value=True),
    ),
    _plant(
        "stopped replicas forgotten at a restart",
        "a witness does not store that a member has stopped replicas",
        "while that member is down, `status --without` gives up the only copy",
        1,
        Returns(WriteCounts.witness_replicas),
    ),
)


def _plan_with(kind: str, number: int) -> Plan:
    return draw_plan([seed for seed in reverted_disks.SEEDS[:1000] if reverted_disks.kind_of(seed) == kind][number])


FAMILIES: dict[str, Callable[[int], Plan]] = {
    **{kind: partial(_plan_with, kind) for kind in reverted_disks.REVERT_FAULTS},
    scattered_damage.KIND: lambda number: draw_plan(scattered_damage.SEEDS[number]),
}
FAMILY_OF = {
    "write counts not witnessed": "outdated-copy",
    "outdated node takes part": "revert-lagging",
    "discarded without a majority": "revert-two",
    "outdated node never rejoins": "revert-one",
    "earlier incarnations forgotten": "revert-lagging",
    "diverged log repaired": reverted_disks.UNWITNESSED,
    "only applied entries protected": reverted_disks.UNWITNESSED,
    "lost events not reported": reverted_disks.UNWITNESSED,
    "corrupt replica serves no repair": scattered_damage.KIND,
    "outdated logs not compared": reverted_disks.NEWER_DISK,
    "short log not repaired": reverted_disks.ORIGINAL,
    "leader's lower position ignored": reverted_disks.ALL,
    "seen timestamp not compared": reverted_disks.ALL,
    "follower's lower position trusted": "revert-lagging",
    "unknown timestamp taken for another": "revert-one",
}
# These need an exact order of events, an operator, an older program or a snapshot of the memory.
SHOWN_BY_TEST = {
    "no wait for witnesses": (DETECTION, "test_a_starting_node_waits_for_a_witness_that_is_slow_to_answer"),
    "hello without the witnessed count": (DETECTION, "test_a_witness_that_cannot_be_dialled_is_heard_by_its_hello"),
    "one incarnation for each process": (
        DETECTION,
        "test_a_node_that_goes_back_with_its_memory_begins_another_incarnation",
    ),
    "stopped replicas forgotten at a restart": (
        OUTDATED,
        "test_a_node_that_keeps_its_data_goes_only_when_an_empty_node_takes_its_name",
    ),
    "witnessed counts outlast a rollback": (
        DETECTION,
        "test_a_node_that_has_caught_up_under_an_older_program_is_sound_at_the_next_upgrade",
    ),
    "digests of known entries not compared": (
        "cluster/raft/test_diverged_histories.py",
        "test_an_entry_of_a_known_index_and_term_with_another_digest_is_a_conflict",
    ),
    "repair overwrites a diverged log": (DIVERGED, "test_a_repair_does_not_overwrite_a_log_that_has_also_diverged"),
    "idle leader hides a longer log": (
        DIVERGED,
        "test_a_longer_log_of_the_idle_leaders_own_term_is_kept_and_reported",
    ),
    "last copy compacted": (
        DIVERGED,
        "test_a_witness_of_a_second_history_compacts_nothing_while_the_reverted_node_is_a_member",
    ),
    "own gap hides a longer log": (DIVERGED, "test_a_longer_log_of_the_idle_leaders_own_term_is_kept_and_reported"),
    "gap hides a diverged log": (
        DIVERGED,
        "test_a_log_that_a_gap_has_joined_to_another_history_is_kept_if_its_positions_contradict_that",
    ),
    "stopped replicas not explained": (
        DIVERGED,
        "test_a_holder_that_crashed_before_its_checkpoint_keeps_its_log_and_says_so",
    ),
    "discard does not wait for the comparison": (
        OUTDATED,
        "test_an_outdated_node_keeps_its_data_until_every_leader_has_answered",
    ),
    "longer outdated log not reported": (
        OUTDATED,
        "test_a_newer_disk_is_kept_if_it_continues_the_log_of_an_idle_leader",
    ),
    "comparison ends without a proof": (
        OUTDATED,
        "test_a_newer_disk_is_kept_although_its_end_lies_in_the_gap_of_an_older_leader",
    ),
    "gap hides a term's first records": (
        "node/partition/deletion/test_merged_gaps.py",
        "test_the_first_records_of_a_term_keep_their_digest",
    ),
    "comparison steps over a term's first records": (
        DIVERGED,
        "test_a_replaced_replica_is_kept_if_it_has_diverged_in_a_term_that_the_leader_has_compacted",
    ),
    "corrupt entry not compared": (
        OUTDATED,
        "test_a_newer_disk_is_kept_although_the_only_entry_that_can_show_the_difference_is_corrupt",
    ),
    "shorter history not compared": (DIVERGED, "test_a_replaced_replica_is_kept_if_a_shorter_history_ends_in_its_gap"),
    "replica deleted during its comparison": (
        DIVERGED,
        "test_a_replaced_replica_is_not_deleted_while_its_comparison_goes_from_gap_to_gap",
    ),
    "gap taken for another history": (
        OUTDATED,
        "test_a_reverted_node_rejoins_although_the_others_have_compacted_its_last_entries",
    ),
    "outdated node deletes a withdrawn replica": (
        OUTDATED,
        "test_an_outdated_node_does_not_delete_a_replica_that_has_moved_away",
    ),
    "drained node rejoins as active": (DETECTION, "test_a_drained_node_that_rejoins_stays_drained"),
    "early snapshot waits for an operator": (
        DETECTION,
        "test_a_snapshot_from_before_the_node_had_joined_needs_no_operator",
    ),
    "outcomes of lost events accepted": (
        READERS,
        "test_late_acknowledgements_of_lost_events_do_not_settle_the_new_ones",
    ),
    "leader of a lost history kept": (
        READERS,
        "test_a_reader_gets_the_error_although_it_knows_a_leader_of_a_higher_term",
    ),
    "seen timestamp compared only with new events": (
        READERS,
        "test_a_replica_that_catches_up_to_exactly_the_seen_position_compares_it",
    ),
    "lost context awaited": (READERS, "test_a_reader_whose_whole_context_is_lost_gets_an_error"),
    "dropped claim not checked": (READERS, "test_a_member_gets_the_error_although_another_takes_its_partition_first"),
    "check counts the node itself": (CHECK, "test_it_cannot_do_without_a_node_that_has_the_only_copy"),
    "check trusts old reports": (CHECK, "test_a_node_that_has_just_lost_power_does_not_count"),
}
