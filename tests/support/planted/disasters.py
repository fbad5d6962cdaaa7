"""Bugs of backups, of restores, and of the bootstrap over existing logs."""

from collections.abc import Callable
from typing import Any

from simulator.disasters.plans import PROFILE

from planted.plant import Change, Plant
from rewind.backup.pruning import choose_successor
from rewind.backup.run import Backup
from rewind.backup.source import Source
from rewind.core.order.cuts import _PendingCut
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.raft.acceptance import append_entries
from rewind_node.formation.lineage import Seeds, _rank
from rewind_node.formation.log_report import _stored_commit
from rewind_node.formation.prepared_node import belongs_in, refusal_by_member
from rewind_node.maintenance.log_reads import LogReads
from rewind_node.partition.repair import Repair
from rewind_node.placement.inheritance import inherit_logs
from rewind_node.tools.restore.logs import RestoredLogs

STABILITY, DURABILITY, CONSUMERS, ORDER = 0, 1, 7, 11  # the numbers of promises


def _plant(name: str, what: str, why: str, promise: int, *changes: tuple[Callable[..., Any], str]) -> Plant:
    return Plant(name, what, why, promise, (PROFILE,), tuple(Change(*change) for change in changes))


OF_BACKUPS = (
    _plant(
        "no second cut",
        "a cut does not ask the leaders again whose clocks were behind",
        "they stamp further events below the recovery point, which lacks them",
        DURABILITY,
        (
            _PendingCut.advance,
            """
            - self.missing = [each for each in partitions if each not in rows or rows[each].timestamp < self._target]
            + self.missing = [each for each in partitions if each not in rows]
            """,
        ),
    ),
    _plant(
        "partition 0 not cut",
        "a backup program keeps the end of partition 0 from its first cut",
        "events are backed up without the creation of their context",
        DURABILITY,
        (
            Source.cut,
            """
              cut: CutResult = yield from wait(self._runtime.send(request))
            + cut.rows[CONTROL] = vars(self).setdefault("first_row", cut.rows[CONTROL])
            """,
        ),
    ),
    _plant(
        "log read beyond the commit index",
        "a replica serves a backup with all the entries that it has",
        "the backup gets a deposed leader's entries, which were never committed",
        DURABILITY,
        (
            LogReads.work,
            """
            - elif replica.raft.commit < message.first:
            + elif replica.raft.log.last_index < message.first:
            """,
        ),
        (
            LogReads._can_answer,
            """
            - return replica is None or replica.raft.commit >= message.first or state.now_us > message.deadline_us
            + has_it = replica is None or replica.raft.log.last_index >= message.first
            + return has_it or state.now_us > message.deadline_us
            """,
        ),
        (
            LogReads._send,
            """
            - state, message, commit = self._state, read.message, replica.raft.commit
            + state, message, commit = self._state, read.message, replica.raft.log.last_index
            """,
        ),
    ),
    _plant(
        "restore ends at a new leader's entry",
        "a restored log includes the entries without records that follow its last records",
        "seeds that are restored to one time differ if the backup grows meanwhile",
        DURABILITY,
        (
            RestoredLogs._take_ready,
            """
            - count = next((place for place in range(len(new), 0, -1) if self._may_end_log(new[place - 1])), 0)
            + count = len(new)
            """,
        ),
    ),
    _plant(
        "no second listing",
        "a run reports its recovery point although another has replaced the chain",
        "the other run has deleted the chain's first files",
        DURABILITY,
        (
            Backup._increment,
            """
            - if not (yield from self._is_still_current(copier)):
            -     return None
            """,
        ),
    ),
    _plant(
        "pruning by the second listing",
        "a run prunes for a chain that another run has completed after this one's cut",
        "the old chain may have a later recovery point than the new one",
        DURABILITY,
        (
            Backup._finish,
            """
            + listing = partial(self._repository.list_files, survey.cluster_id)
            + survey.chains = chains_in((yield from wait(self._runtime.call(listing))))
              now_us, keep_us = self._now_us(survey.cut), self._policy.keep_us
            """,
        ),
    ),
    _plant(
        "pruning for an incomplete chain",
        "a run that has begun a full backup deletes the older chains",
        "no recovery point is left until the new chain is complete",
        DURABILITY,
        (
            Backup._full_backup,
            """
              yield from copier.copy(cut, self._during_long_work)
            + if self._policy.keep_us == 0:
            +     yield from self._pruner.prune([*survey.chains, None], None, cut)
            """,
        ),
    ),
    _plant(
        "pruning for a younger chain",
        "a chain replaces the older ones before it is `--keep` old",
        "past times leave the backup too soon",
        DURABILITY,
        (
            choose_successor,
            """
            - if first_us and max(0, now_us - first_us) >= keep_us and not markers.is_known_damaged(chain):
            + if first_us and not markers.is_known_damaged(chain):
            """,
        ),
    ),
)
OF_MEMBERS = (
    _plant(
        "inherited memberships count in a catch-up",
        "a new replica adopts the old cluster's memberships as it copies the log",
        "it takes itself for no member, or for another one",
        STABILITY,
        (
            append_entries,
            """
            - if entry.kind is MEMBERSHIP and entry.index > history.fork_index:
            + if entry.kind is MEMBERSHIP:
            """,
        ),
    ),
    _plant(
        "inherited memberships count in a repair",
        "a repair adopts the old cluster's memberships as it passes them",
        "the repaired replica has the old cluster's voters",
        STABILITY,
        (
            Repair._put,
            """
            - if entry.index > self._fork_index:
            + if True:
            """,
        ),
    ),
    _plant(
        "inherited placements count",
        "the map applies the old cluster's records about nodes and placements",
        "partitions are placed on nodes that do not exist",
        STABILITY,
        (
            ClusterMap.apply,
            """
            - if index <= self.bootstrap_record.fork_index(CONTROL) and _is_about_nodes(kind, payload):
            + if False:
            """,
        ),
    ),
    _plant(
        "highest replica ID inherited",
        "a survivor remembers the replica IDs that it had in the old cluster",
        "it refuses the lower IDs of the new cluster, so a copy to it never begins",
        STABILITY,
        (inherit_logs, "- forget_ids(store, partition)"),
    ),
    _plant(
        "prepared node accepts any record",
        "a node with logs enters a cluster that was not made from them",
        "it deletes its logs, which may be the only copy of some events",
        DURABILITY,
        (
            belongs_in,
            """
            - return reported.get(node_id, b"") == logs_digest(report)
            + return True
            """,
        ),
    ),
    _plant(
        "lost node not told to exit",
        "a recovered cluster treats a node of its source like any foreign one",
        "lost nodes that return go on as the old cluster",
        DURABILITY,
        (
            refusal_by_member,
            """
            - if any(each.recovered and each.cluster_id == hello.cluster_id for each in bootstrap_record.ancestors):
            + if False:
            """,
        ),
    ),
    _plant(
        "old cluster ID kept",
        "a restored cluster has the ID of its source",
        "checkpoints and backups of two histories cannot be told apart",
        CONSUMERS,
        (
            Seeds.with_lineage,
            """
            - return replace(empty, lineage=lineage)
            + return replace(empty, cluster_id=source.source_cluster, lineage=lineage)
            """,
        ),
    ),
)
OF_FORK_POINTS = (
    _plant(
        "longest log beats the higher term",
        "the best log is the longest one",
        "a deposed leader's tail replaces entries that a majority had",
        DURABILITY,
        (
            _rank,
            """
            - return log.last_term, log.index
            + return log.index, log.last_term
            """,
        ),
        # A second after they are committed, this would protect the entries too.
        (_stored_commit, "- return min(commits.of(partition, state.replica).index, log.last_index)\n+ return 0"),
    ),
    _plant(
        "shorter logs vote",
        "all seeds that have a log of a partition vote from the start",
        "two short logs outvote the best one",
        DURABILITY,
        (
            Seeds._fork_point,
            """
            - return ForkPoint(best.index, best.digest, best.timestamp, term, voters, learners)
            + return ForkPoint(best.index, best.digest, best.timestamp, term, voters + learners)
            """,
        ),
    ),
    _plant(
        "bootstrap does not wait for a survivor",
        "the seeds bootstrap although an old node is neither among them nor named lost",
        "that node may have the best log",
        DURABILITY,
        (
            Seeds.blockers,
            """
            - mistakes = [*self._unaccounted_nodes(), *self._unusable_partitions()]
            + mistakes = self._unusable_partitions()
            """,
        ),
    ),
    _plant(
        "context number reused",
        "the new cluster goes on after the last context that partition 0 knows",
        "a new context begins with the events of one whose creation was lost",
        CONSUMERS,
        (
            Seeds.with_lineage,
            """
            - last_context=max(report.last_context for report in reports),
            + last_context=0,
            """,
        ),
    ),
    _plant(
        "checkpoint limit at the fork point",
        "old checkpoints are valid in the whole inherited log",
        "a deposed leader's tail has other events than the subscriber has seen",
        CONSUMERS,
        (
            Seeds._checkpoint_limit,
            """
            - return min([max(log.applied_timestamp for log in logs), *snapshot_times])
            + return min([max(log.timestamp for log in logs), *snapshot_times])
            """,
        ),
    ),
    _plant(
        "snapshot time ignored",
        "old checkpoints are valid in all that was applied, also after a rollback",
        "a subscriber skips the events that took the positions of lost ones",
        CONSUMERS,
        (
            Seeds._checkpoint_limit,
            """
            - return min([max(log.applied_timestamp for log in logs), *snapshot_times])
            + return max(log.applied_timestamp for log in logs)
            """,
        ),
    ),
    _plant(
        "clocks start too low",
        "the new cluster's clocks start from each node's own logs",
        "new events are stamped before the time of the restore",
        ORDER,
        (
            Seeds.with_lineage,
            """
            - time=max(clock, until, *(fork.timestamp for fork in fork_points)),
            + time=0,
            """,
        ),
    ),
)
PLANTS = (*OF_BACKUPS, *OF_MEMBERS, *OF_FORK_POINTS)
