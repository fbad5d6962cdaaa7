"""Deletion runs: a few seeds are clean and exercise what they are for, and their checks find planted bugs."""

from collections import Counter
from dataclasses import replace
from functools import cache
from typing import Any

import pytest
from histories.gone_before import NOT_GONE, Reduced, find_remains
from histories.uncompacted import DELETED_DATA_KEPT, LIVE_DATA_LOST, LoggedEvent, UncompactedLogs
from planted import erased_fields
from planted.gone import PLANTS
from planted.plant import Change, Plant, Returns, planted
from simulator import findings
from simulator.campaign import run_seed
from simulator.deletions.plans import FIRST_SEED, KINDS
from simulator.disasters.plans import BACKUP, LOST_MAJORITY, TOTAL_LOSS
from simulator.network import CALM
from simulator.plan import Operation, Plan, from_json
from simulator.profiles import draw_plan
from simulator.run import Outcome, run

from rewind.backup.source import Source
from rewind.calls.deleting import StreamDeletion
from rewind.core.base import expiry
from rewind.core.receiving.cursors import VersionCursor
from rewind_node.core.handlers.subscriptions import Subscriptions
from rewind_node.core.retention import RetentionEnforcer
from rewind_node.maintenance.backup_holds import BackupHolds
from rewind_node.partition.appends.append_validation import AppendValidator
from rewind_node.partition.appends.version_conflicts import Conflict
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.group_state import GroupState
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.partition.indexes.deletion_table import DeletionTable
from rewind_node.partition.reads import chunks
from rewind_node.partition.reads.range_reader import RangeReader
from rewind_node.storage.index.merge_scheduler import MergeScheduler
from rewind_node.tools.restore.cleaning import Cleaner


def write(at_s: float, *streams: str) -> tuple[float, str, dict[str, Any]]:
    return at_s, "write", {"streams": dict.fromkeys(streams, 2), "expected": "any"}


def remove(at_s: float, stream: str, tombstone: str, *, force: bool = True) -> tuple[float, str, dict[str, Any]]:
    return at_s, "remove", {"stream": stream, "tombstone": tombstone, "back": 0, "force": force, "expected": "any"}


def made_plan() -> Plan:
    """Return a plan without faults, in which a group and a subscription rest while their events are deleted."""
    resting = {"work_ms": 0, "open_ms": 150, "rest_ms": 10_000, "skip_expired": False}
    read = {"stream": "cart-1", "what": "range", "fresh": True, "node": None}
    scheduled = [
        (0.9, "join", resting | {"group": "billing", "window": 4, "failures": 0}),
        (
            0.9,
            "follow",
            resting | {"ordered": False, "stream": "", "types": None, "after": "oldest", "window_bytes": 0},
        ),
        (0.9, "retain", {"max_age_ms": 0, "max_events": 3}),
        write(1.2, "cart-1", "cart-2", "cart-3"),
        *((at_s, "query", read | {"what": what}) for at_s in (1.25, 1.35) for what in ("range", "stream")),
        remove(1.3, "cart-1", "$erased"),
        remove(1.3, "cart-2", "$truncated"),
        remove(1.3, "cart-3", "$deleted", force=False),
        write(1.4, "cart-4", "cart-5"),
        *((at_s, BACKUP, {"full": True, "keep_ms": None, "full_every_ms": 1_000_000}) for at_s in (1.25, 2.6)),
    ]
    scheduled.sort(key=lambda each: each[0])
    shape = replace(draw_plan(FIRST_SEED).shape, late_nodes=0, partitions=1, network=CALM, duration_us=2_800_000)
    operations = (Operation(number, int(at_s * 1e6), 0, *rest) for number, (at_s, *rest) in enumerate(scheduled, 1))
    return Plan(6, shape, (), tuple(operations))


@cache
def clean_run() -> Outcome:
    return run(made_plan())


def test_the_seeds_are_clean_and_exercise_deletions() -> None:
    counts: Counter[str] = Counter()
    for seed in range(FIRST_SEED + 1, FIRST_SEED + 4):
        outcome = run(draw_plan(seed))
        counts.update(outcome.counts["cluster"])

        assert not outcome.findings, f"see its report with: python tests/support/simulate.py --seed {seed}"
    wanted = (
        "events removed",
        "events erased",
        "events reduced",
        "compactions",
        "replicas moved or recreated",
        "recovery points",
    )
    assert [name for name in wanted if not counts[name]] == []


MERGES_PLANT = Plant(
    "a merge takes the inputs of the one that it interrupts",
    "an interrupting merge chooses among all segments, and expiry drops those that are being merged",
    "two merges replace the same segments",
    0,
    (),
    (
        Change(
            MergeScheduler._keys_in_merges,
            """
            - return {segment.key for _, merge in self._running for segment in merge.inputs}
            + return set()
            """,
        ),
    ),
)


@pytest.mark.tooling
def test_merges_interrupt_each_other_in_some_seeds_which_find_a_bug_in_that() -> None:
    def interruptions(seed: int) -> int:
        outcome = run(draw_plan(seed))
        assert not outcome.findings
        return outcome.counts["cluster"].get("merges that interrupt another", 0)

    seeds = range(FIRST_SEED + 7, FIRST_SEED + 60)
    first = next(seed for seed in seeds if interruptions(seed))

    with planted(MERGES_PLANT):
        assert any(run(draw_plan(seed)).findings for seed in range(first, seeds.stop))


ONCE_FAILED = {
    "a repair of partition 0 drops a link and adds it again": 2_020_538,
    "a leader answers in the turn in which it finds corruption": 2_100_426,
    "a leader answers in the turn in which its disk fails": 2_710_240,
    "a recovery loses the deletion of a context in partition 0 only": 2_102_554,
    "partition 0 loses its leader during the last checks": 2_102_831,
    "the entry up to which a log is compacted is corrupt": 2_103_216,
    "a group's waiting events expire, and then their stream is truncated": 2_105_252,
    "the disk fails in the switch of a defragmentation, which is durable": 2_105_916,
    "clients use a context whose deletion a recovery has lost in partition 0": 2_108_982,
    "partition 0 hands over its leadership as the last backup ends": 2_119_465,
    "a stream's subscription reads from a replica that lacks the newest expiry": 2_500_044,
    "a learner's log is corrupt, and another would lose its disk as both are promoted": 2_500_016,
    "a subscription resumes from a version that is truncated, in a context with retention": 2_510_074,
}


@pytest.mark.parametrize("name", ONCE_FAILED)
@pytest.mark.long_only
def test_a_seed_that_once_failed_is_clean(name: str) -> None:
    assert not run(draw_plan(ONCE_FAILED[name])).findings


@pytest.mark.long_only
def test_a_node_may_find_corruption_in_the_last_checkpoint_before_it_exits() -> None:
    assert not run_seed(2_533_409).violations


def test_the_seeds_have_every_operation_and_some_disasters() -> None:
    plans = [draw_plan(seed) for seed in range(FIRST_SEED, FIRST_SEED + 100)]

    assert {each.kind for plan in plans for each in plan.operations} >= {*KINDS, BACKUP}
    assert {each.kind for plan in plans for each in plan.faults} >= {LOST_MAJORITY, TOTAL_LOSS}


def test_the_made_plan_is_clean_and_takes_the_same_course_when_stored() -> None:
    outcome = clean_run()

    assert not outcome.findings
    wanted = (
        "subscriptions overtaken",
        "groups overtaken",
        "deletions refused for a group",
        "restores of compacted logs",
        "searches of standbys for deleted data",
    )
    assert [name for name in wanted if not outcome.counts["cluster"].get(name)] == []
    assert run(from_json(made_plan().to_json())).trace_hash == outcome.trace_hash


MUTATIONS = {
    "ranges are served as they were logged": (
        findings.WRONG_ANSWER,
        Change(
            RangeReader._visible_runs,
            """
            - return _hide(index, context, runs, cost)
            + return runs, cost
            """,
        ),
    ),
    "deleted events stay in the stream cache": (
        findings.WRONG_ANSWER,
        Change(
            EventIndex._apply_deletion, "- self.cache.drop((self.partition, entry.context, deletion.stream))\n+ pass"
        ),
    ),
    "a deletion of the newest version is refused": (
        findings.WRONG_ANSWER,
        Change(
            AppendValidator._validate_deletion,
            """
            - if validated.mismatch is None and (is_outdated or version < needed):
            + if validated.mismatch is None and (is_outdated or version <= needed):
            """,
        ),
    ),
    "events expire before they are due": (
        findings.EXPIRED_EARLY,
        Change(
            RetentionEnforcer._next_step,
            """
            - position = min(ended.position, due)
            + position = replica.index.position(limit.context) if min(ended.position, due) else 0
            """,
        ),
    ),
    "an overtaken reader is not told": (
        findings.SUBSCRIPTION_MISSES,
        Change(
            expiry.check_overtaken,
            """
            - if not passed:
            + if True:
            """,
        ),
    ),
    "a deletion does not wait for groups": (
        findings.GROUP_MISSES,
        Change(
            StreamDeletion._prepare,
            """
            - if not behind:
            + if True:
            """,
        ),
    ),
    "compaction keeps deleted events": (
        DELETED_DATA_KEPT,
        Change(
            Compaction._without_deleted_events,
            """
            - return remove_events(entry, self._deletions[entry.context], self.horizon, self._reductions)
            + return entry
            """,
        ),
    ),
    "a backup claims a later gone_before": (
        NOT_GONE,
        Change(
            Source.gone_before_us,
            """
            - return microseconds(gone_before((yield from wait(self._runtime.send(request)))))
            + return microseconds(gone_before((yield from wait(self._runtime.send(request))))) + 10_000_000
            """,
        ),
    ),
    "a standby does not defragment": (
        NOT_GONE,
        Change(Cleaner._defragment, "- run.switch(layout.NODE, [])\n+ pass"),
    ),
    "gone by compaction": (NOT_GONE, next(each.changes[0] for each in PLANTS if each.name == "gone by compaction")),
}


@pytest.mark.parametrize("name", MUTATIONS)
@pytest.mark.tooling
def test_a_planted_bug_is_found(name: str) -> None:
    kind, change = MUTATIONS[name]

    with planted(Plant(name, "", "", 0, (), (change,))):
        outcome = run(made_plan())

    assert kind in {finding.kind for finding in outcome.findings}


def resuming_plan() -> Plan:
    """Return a plan in which subscriptions rest while `cart-1` begins again, and `cart-2` expires and is truncated."""
    timing = {"work_ms": 0, "open_ms": 300, "rest_ms": 10_000, "skip_expired": False}
    follow = timing | {"ordered": False, "types": None, "after": "oldest", "window_bytes": 0, "by_version": True}
    truncate = {"tombstone": "$truncated", "back": 0, "expected": "known"}
    writes = [(0.95, "cart-1", 3), (0.95, "cart-2", 1), (0.95, "cart-3", 2), (1.3, "cart-2", 2), (1.7, "cart-2", 1)]
    scheduled = [
        (0.9, "join", timing | {"group": "billing", "window": 4, "failures": 0}),
        *((0.9, "follow", follow | {"stream": stream}) for stream in ("cart-1", "cart-2")),
        *((at_s, "write", {"streams": {stream: count}, "expected": "any"}) for at_s, stream, count in writes),
        (1.4, "remove", truncate | {"stream": "cart-3", "force": False}),
        (2.1, "retain", {"max_age_ms": 0, "max_events": 1}),
        (3.2, "retain", {"max_age_ms": 0, "max_events": 0}),
        (3.3, "remove", truncate | {"stream": "cart-2", "force": True}),
        (3.3, "write", {"streams": {"cart-1": 2}, "expected": "none"}),
    ]
    scheduled.sort(key=lambda each: each[0])
    shape = replace(draw_plan(FIRST_SEED).shape, late_nodes=0, partitions=1, network=CALM, duration_us=3_500_000)
    operations = (Operation(number, int(at_s * 1e6), 0, *rest) for number, (at_s, *rest) in enumerate(scheduled, 1))
    return Plan(5, shape, (), tuple(operations))


RESUMING_MUTATIONS = {
    "a version beyond the end is awaited": (
        findings.SUBSCRIPTION_MISSES,
        Change(
            VersionCursor.accept,
            """
            - if chunk.expired and chunk.version < self._version:
            + if chunk.version < self._version and (chunk := StreamChunk([], chunk.position, False)).more:
            """,
        ),
    ),
    "a truncation hides expired events": (
        findings.SUBSCRIPTION_MISSES,
        Change(DeletionTable.apply, "- before = replace(before, expired_version=first - 1)\n+ pass"),
    ),
    "a repeated deletion is refused": (
        findings.WRONG_ANSWER,
        Change(
            Conflict.answer, "- parts = self._as_earlier_deletion(reader, index) or self.parts\n+ parts = self.parts"
        ),
    ),
    "a deletion waits for settled events": (
        findings.WRONG_ANSWER,
        Change(GroupState.unsettled_ranges, "- through, ranges = _union(0, spans)\n+ through, ranges = head, []"),
    ),
}


def test_the_resuming_plan_is_clean() -> None:
    assert not run(resuming_plan()).findings


@pytest.mark.parametrize("name", RESUMING_MUTATIONS)
def test_a_planted_bug_of_resuming_or_repeating_is_found(name: str) -> None:
    kind, change = RESUMING_MUTATIONS[name]

    with planted(Plant(name, "", "", 0, (), (change,))):
        outcome = run(resuming_plan())

    assert kind in {finding.kind for finding in outcome.findings}


def mistaken_plan() -> Plan:
    """Return a plan without faults that ends with a mistaken deletion, beside retention in both partitions."""
    plan = made_plan()
    shape = replace(plan.shape, partitions=2, duration_us=1_000_000)
    return replace(plan, seed=MISTAKEN_SEED, shape=shape, operations=())


MISTAKEN_SEED = 7
HOLD_MUTATIONS = {
    "no compaction waits": (findings.MISTAKE_LOSES_EVENTS, Returns(BackupHolds._recovery_point, 0)),
    "only the deletion's partition waits": (
        findings.MISTAKE_LOSES_EVENTS,
        Change(
            BackupHolds.release,
            """
            - hold.timestamp = self._newest_removal()
            + hold.timestamp = self._newest_removal() if replica.index.deletions.last_removal else 0
            """,
        ),
    ),
}


def test_the_moment_before_a_mistaken_deletion_is_restored() -> None:
    outcome = run(mistaken_plan())

    assert (outcome.findings, outcome.counts["cluster"]["mistaken deletions"]) == ((), 1)


@pytest.mark.parametrize("name", HOLD_MUTATIONS)
def test_a_planted_bug_of_waiting_for_a_backup_is_found(name: str) -> None:
    kind, change = HOLD_MUTATIONS[name]

    with planted(Plant(name, "", "", 0, (), (change,))):
        outcome = run(mistaken_plan())

    assert kind in {finding.kind for finding in outcome.findings}


def expired_plan() -> Plan:
    """Return a plan in which a group rests while absent streams are deleted, before and after events have expired."""
    resting = {"work_ms": 0, "open_ms": 150, "rest_ms": 10_000, "skip_expired": True}
    delete = remove(0, "cart-1", "$deleted", force=False)[2]
    scheduled = [
        (0.9, "join", resting | {"group": "billing", "window": 4, "failures": 0}),
        remove(1.1, "cart-3", "$deleted", force=False),
        write(1.2, "cart-1"),
        write(1.3, "cart-2"),
        (1.4, "retain", {"max_age_ms": 0, "max_events": 2}),
        (2.5, "remove", delete),
        (2.6, "remove", delete | {"expected": "none"}),
    ]
    operations = (Operation(number, int(at_s * 1e6), 0, *rest) for number, (at_s, *rest) in enumerate(scheduled, 1))
    return Plan(9, made_plan().shape, (), tuple(operations))


def test_deleting_a_stream_that_has_expired_takes_no_event_from_a_resting_group() -> None:
    assert not run(expired_plan()).findings


EXPIRED_MUTATIONS = {
    "gets no tombstone": Change(
        AppendValidator._validate_deletion,
        """
        - needed = 0 if request.may_have_expired and watermark is not None else request.version_needed
        + needed = request.version_needed
        """,
    ),
    "gets a tombstone where nothing has expired": Change(
        AppendValidator._validate_deletion,
        """
        - needed = 0 if request.may_have_expired and watermark is not None else request.version_needed
        + needed = 0 if request.may_have_expired else request.version_needed
        """,
    ),
}


@pytest.mark.parametrize("name", EXPIRED_MUTATIONS)
@pytest.mark.tooling
def test_a_planted_bug_for_an_absent_stream_is_found(name: str) -> None:
    with planted(Plant(name, "", "", 0, (), (EXPIRED_MUTATIONS[name],))):
        outcome = run(expired_plan())

    assert findings.WRONG_ANSWER in {finding.kind for finding in outcome.findings}


def fields_plan() -> Plan:
    """Return a plan in which fields of one stream are erased twice, and read before and after the compactions."""
    erase = remove(0, "cart-1", "$erased")[2]
    read = {"stream": "cart-1", "fresh": True, "node": None}
    scheduled = [
        write(1.0, "cart-1", "cart-2"),
        (1.2, "remove", erase | {"fields": ["lines.note", "$metadata.user"]}),
        (1.3, "remove", erase | {"fields": ["name", "$id"], "back": None}),
        *((at_s, "query", read | {"what": what}) for at_s in (1.35, 2.5) for what in ("range", "stream")),
    ]
    operations = (Operation(number, int(at_s * 1e6), 0, *rest) for number, (at_s, *rest) in enumerate(scheduled, 1))
    return Plan(8, made_plan().shape, (), tuple(operations))


def test_the_plan_with_erased_fields_is_clean() -> None:
    outcome = run(fields_plan())

    assert not outcome.findings
    assert outcome.counts["cluster"]["searches for deleted data"]


@pytest.mark.parametrize(
    ("plant", "kind"),
    list(zip(erased_fields.PLANTS, (LIVE_DATA_LOST, DELETED_DATA_KEPT, findings.WRONG_ANSWER), strict=True)),
    ids=[each.name for each in erased_fields.PLANTS],
)
def test_a_planted_bug_of_erased_fields_is_found(plant: Plant, kind: str) -> None:
    with planted(plant):
        assert kind in {finding.kind for finding in run(fields_plan()).findings}


def test_the_search_for_deleted_bytes_finds_an_erased_field_and_accepts_the_rest() -> None:
    event = LoggedEvent("cart-1", 1, 1, "Added", b"i" * 16, b'{"name":"0123456789ab","note":"ba9876543210"}', None)
    reduced = Reduced(event, event.without(["name"]))

    assert find_remains(b'..."0123456789ab"...', [reduced], UncompactedLogs())
    assert not find_remains(event.id + reduced.left.data, [reduced], UncompactedLogs())


def large_plan() -> Plan:
    """Return a plan in which a stream is followed, and read in three pieces or more."""
    timing = {"work_ms": 0, "open_ms": 10_000, "rest_ms": 0, "skip_expired": False}
    follow = timing | {"ordered": False, "stream": "", "types": None, "after": "oldest", "window_bytes": 0}
    append = {"streams": {"cart-1": 12}, "expected": "any"}
    scheduled = [
        (0.9, "follow", follow),
        (1.2, "write", append),
        (1.4, "query", {"stream": "cart-1", "what": "stream", "fresh": True, "node": None}),
        *((1.6 + number / 200, "write", append) for number in range(5)),
    ]
    shape = replace(made_plan().shape, large=True, duration_us=2_000_000)
    operations = (Operation(number, int(at_s * 1e6), 0, *rest) for number, (at_s, *rest) in enumerate(scheduled, 1))
    return Plan(6, shape, (), tuple(operations))


LARGE_MUTATIONS = {
    "a later piece repeats an event": Change(
        chunks.trim_chunk,
        "- boundary = max(0, after + 1 - part.first_version)\n+ boundary = max(0, after - part.first_version)",
    ),
    "paused subscriptions are forgotten": Change(
        Subscriptions.resume, "- self._catching_up.extend(self._paused.pop(route, ()))\n+ self._paused.pop(route, ())"
    ),
}


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up calls sooner, because a planted bug makes a read go on for ever."""
    monkeypatch.setattr("simulator.verdict.CALLS_END_US", 10_000_000)


@pytest.mark.usefixtures("impatient")
def test_the_plan_with_large_appends_is_clean() -> None:
    assert not run(large_plan()).findings


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("name", LARGE_MUTATIONS)
def test_a_planted_bug_about_large_appends_is_found(name: str) -> None:
    with planted(Plant(name, "", "", 0, (), (LARGE_MUTATIONS[name],))):
        assert any(run(replace(large_plan(), seed=seed)).findings for seed in range(6, 12))


@pytest.mark.parametrize("part", ["id", "data", "metadata"])
def test_the_search_for_deleted_bytes_finds_each_part_of_an_event(part: str) -> None:
    event = LoggedEvent("cart-1", 1, 1, "Added", b"i" * 16, b"some secret data", b"secret metadata")

    assert part in find_remains(b"..." + getattr(event, part) + b"...", [event], UncompactedLogs()).lower()
    assert not find_remains(b"cart-1 Added", [event], UncompactedLogs())


@pytest.mark.long_only
def test_a_disk_with_a_lost_vote_is_replaced_once_the_scrub_has_repaired_another() -> None:
    plan = draw_plan(4_058_305)
    assert {"flip-state", "flip-record"} <= {fault.kind for fault in plan.faults}

    assert not run(plan).findings
