"""Random mixtures of compaction, catch-up, repair and crashes, and the planted bugs that they or a script must show."""

from random import Random
from unittest.mock import patch

import pytest
from histories.uncompacted import UncompactedLogs
from long_runs import scaled
from planted.compaction import IN_MODEL, IN_SCRIPTS, ON_FULL_DISKS
from planted.compaction_model import Author, Model, ModelReplica
from planted.compaction_scripts import lab
from planted.plant import planted

from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import Deletion, LowWatermark, pack_deletion, pack_watermark
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import DELETION
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.records import RecordBatch, pack_run
from rewind_node.partition.applied.snapshots import pack_snapshot
from rewind_node.partition.deletion import compaction
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.partition.deletion.entry_compaction import CompactionError
from rewind_node.partition.indexes.deletion_table import DeletionTable

SEEDS_MAX = 15
# The search begins at these seeds, where the first few do not show a bug.
BEGIN_AT = {"deletion acts on later entries": 10, "repair from a less compacted log": 13}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_complete_replica_serves_what_the_uncompacted_log_gives(seed):
    Model(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(3)))
def test_passes_that_postpone_entries_on_full_disks_leave_valid_logs_and_are_completed_later(seed):
    Model(seed, full_share=0.7).run()


@pytest.mark.slow
def test_a_pass_that_hides_its_postponed_entries_is_found_by_the_model():
    with planted(ON_FULL_DISKS), pytest.raises(AssertionError):
        Model(2, full_share=0.7).run()


def test_a_snapshot_below_the_horizon_does_not_make_a_replica_complete():
    author = Author(Random(1))
    first = author.log(b"")
    for _ in range(2):
        author.events()
        author.log(*pack_snapshot(author.index.snapshot(), len(author.entries) + 1))
    replica = ModelReplica(author, UncompactedLogs())
    entries = [first.as_gap(1, first.previous_digest, horizon=5), *author.entries[1:]]
    replica.store.append_entries(1, entries)

    complete = [replica.index.apply(entry) and replica.index.snapshots.is_complete for entry in entries]

    assert complete == [False, False, False, False, True]


def test_a_pass_that_later_gaps_overtake_finds_no_corruption():
    author, logs = Author(Random(1)), UncompactedLogs()
    ahead, behind = ModelReplica(author, logs), ModelReplica(author, logs)

    def expire_new_events():
        while author.index.position(1) == author.index.deletions.watermark(1).position:
            author.events()
        while author.index.position(1) > author.index.deletions.watermark(1).position:
            author.watermark()
        author.log(*pack_snapshot(author.index.snapshot(), len(author.entries) + 1))
        logs.record(author.entries)

    def catch_up(replica, log):
        replica.receive(log, 99)
        replica.apply(99)
        replica.checkpoint()
        replica.checkpoint()

    expire_new_events()
    catch_up(behind, RaftLog(author.store.log_store(1)))
    behind.compaction = Compaction(behind.store, behind.index, 0)
    expire_new_events()
    catch_up(ahead, RaftLog(author.store.log_store(1)))
    while not ahead.compacted:
        ahead.compact()
    catch_up(behind, ahead.log)

    while behind.compacted < ahead.compacted:
        behind.compact()

    behind.check()


def test_a_checkpoint_that_meets_corruption_halfway_leaves_the_previous_one():
    author, logs = Author(Random(1)), UncompactedLogs()
    replica = ModelReplica(author, logs)
    author.events()
    logs.record(author.entries)
    replica.receive(RaftLog(author.store.log_store(1)), 1)
    replica.apply(1)
    replica.checkpoint()

    with patch.object(DeletionTable, "write", side_effect=DamagedError("a page")), pytest.raises(DamagedError):
        replica.checkpoint()
    replica.store.commit()
    replica.crash()
    replica.apply(1)

    replica.check()


@pytest.mark.slow
@pytest.mark.parametrize("plant", IN_MODEL, ids=lambda plant: plant.name)
def test_a_planted_bug_is_found_by_the_model(plant):
    first = BEGIN_AT.get(plant.name, 0)

    def run_seeds():
        for seed in range(first, first + SEEDS_MAX):
            Model(seed).run()

    with planted(plant), pytest.raises((AssertionError, DamagedError, CompactionError)):
        run_seeds()


@pytest.mark.parametrize(("plant", "script"), IN_SCRIPTS, ids=[plant.name for plant, _ in IN_SCRIPTS])
def test_a_planted_bug_is_found_by_its_script(make_cluster, plant, script):
    with planted(plant), lab(make_cluster) as made, pytest.raises((AssertionError, DamagedError)):
        script(made)


def test_storing_its_progress_does_not_make_a_first_pass_read_the_expired_entries_again_and_again(monkeypatch):
    monkeypatch.setattr(compaction, "PROGRESS_BYTES", 10_000)
    author = Author(Random(1))
    for number in range(400):
        body = pack_run(
            RecordBatch(0, 1, 1, 0, [f"s{number}"], [1], [1], None),
            pack_events(Events(bytes(16), ["T"], [bytes(1000)], None)),
        )
        author.log(body + pack_deletion(Deletion(f"s{number}", 1, 1, is_whole=True)) * (number % 10 == 9), 1, 1)
    expired = author.entries[-200]
    author.log(*pack_snapshot(author.index.snapshot(), len(author.entries) + 1))
    author.log(pack_watermark(LowWatermark(1, expired.first_position, expired.index, expired.last_timestamp)))
    author.index.begin_checkpoint()
    author.index.write_checkpoint(1 << 20)
    author.store.raise_format(DELETION)
    running = Compaction(author.store, author.index, 0)

    while not running.work():
        pass

    assert running.resume_index > 200
    assert running.read_bytes < 3 * sum(len(entry.data) for entry in author.entries)
