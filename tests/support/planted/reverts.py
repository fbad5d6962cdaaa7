"""Bugs in the handling of disks that go back in time, and of damage on every replica."""

from collections.abc import Callable
from functools import partial

from simulator.faults import reverted_disks, scattered_damage
from simulator.plan import Plan
from simulator.profiles import draw_plan

from planted.plant import Change, Plant, Returns
from rewind_cluster.raft import acceptance
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.raft import Raft
from rewind_node.core.damaged_replicas import DamagedReplicas
from rewind_node.core.handlers.peer_protocol import PeerProtocol
from rewind_node.formation import longer_logs, other_clusters
from rewind_node.formation.revert_detection import RevertDetector
from rewind_node.health import reverts
from rewind_node.partition.repair import Repair
from rewind_node.state.write_counts import History

DETECTION, DIVERGED = "node/formation/test_revert_detection.py", "node/partition/test_diverged_logs.py"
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
    ),
    _plant(
        "outdated node never rejoins",
        "an outdated node does not decide to empty its directory",
        "one reverted node among healthy ones needs an operator",
        0,
        Returns(RevertDetector._decide_discard),
    ),
    _plant(
        "earlier runs forgotten",
        "a history keeps only its newest run",
        "a sound node is marked when a witness has missed its last run",
        0,
        Change(
            History.advanced,
            """
            - runs = (*(each for each in self.runs if each.run != run), count)
            + runs = (count,)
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
        "one run for each process",
        "a dropped connection begins no run",
        "a node that has gone back with its memory catches up with the witnessed count",
        1,
        Change(
            RevertDetector.begin_run,
            """
            - self._run = xxh3_64_intdigest(b"%b %d" % (self._state.nonce, self._state.now_us))
            + self._run = xxh3_64_intdigest(self._state.nonce)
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
    "earlier runs forgotten": "revert-lagging",
    "diverged log repaired": reverted_disks.UNWITNESSED,
    "only applied entries protected": reverted_disks.UNWITNESSED,
    "lost events not reported": reverted_disks.UNWITNESSED,
    "corrupt replica serves no repair": scattered_damage.KIND,
}
# These need an exact order of events, an older program or a snapshot of the memory.
SHOWN_BY_TEST = {
    "no wait for witnesses": (DETECTION, "test_a_starting_node_waits_for_a_witness_that_is_slow_to_answer"),
    "hello without the witnessed count": (DETECTION, "test_a_witness_that_cannot_be_dialled_is_heard_by_its_hello"),
    "one run for each process": (DETECTION, "test_a_node_that_goes_back_with_its_memory_begins_another_run"),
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
    "own gap hides a longer log": (DIVERGED, "test_a_longer_log_of_the_idle_leaders_own_term_is_kept_and_reported"),
    "gap hides a diverged log": (
        "simulation/test_reverted_disks.py",
        "test_the_last_copy_is_kept_if_a_gap_of_the_same_term_covers_its_end",
    ),
    "stopped replicas not explained": (
        DIVERGED,
        "test_a_holder_that_crashed_before_its_checkpoint_keeps_its_log_and_says_so",
    ),
}
