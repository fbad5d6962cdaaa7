"""Backups of logs that are compacted before, between and during runs."""

import pytest

from rewind.backup.history import RolledBackError
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.clock import microseconds


def newest_file(model) -> BackupFile:
    return BackupFile(model.repository, model.chains[-1].head, ())


def assert_complete(model) -> None:
    """Assert that every chain is intact, and that the newest ends as the logs do, after the snapshot that it needs."""
    file = newest_file(model)
    assert not any(verdict.problems for verdict in model.verify())
    assert [end.digest for end in file.table.ends] == [log[-1].digest for log in model.logs.entries]
    snapshot = model.logs.entries[1][model.logs.gaps[1].horizon - 1]
    assert file.header.since_us == microseconds(snapshot.timestamp) <= file.header.until_us


@pytest.mark.parametrize(("first", "last"), [(1, 12), (3, 12), (7, 12), (8, 12), (3, 7), (2, 9)])
def test_an_increment_continues_a_backup_whose_last_entry_a_gap_covers_or_touches(model, first, last):
    model.run()
    assert len(model.logs.entries[1]) == 7
    model.logs.append(count=5)
    model.logs.compact(1, first, last)

    model.run()

    assert len(model.chains) == 1
    if last > 7:
        assert_complete(model)
    else:
        assert newest_file(model).header.since_us == 0


@pytest.mark.parametrize("full", [False, True])
def test_a_run_that_meets_a_horizon_beyond_its_cut_takes_a_later_cut(model, full):
    model.run()
    model.logs.append(count=6)
    process = model.process().start(full=full)
    process.run_until(lambda: model.logs.clocks[0] > model.logs.entries[1][-1].timestamp)

    model.logs.append(count=2)
    model.logs.compact(1, 2, 15)
    process.finish()

    assert_complete(model)
    assert process.point.until_us == newest_file(model).header.until_us


@pytest.mark.parametrize(("term", "first"), [(2, 6), (1, 7)])
def test_a_rollback_is_noticed_although_a_gap_covers_the_backups_last_entry(model, term, first):
    model.run()
    files = dict(model.repository.files)
    del model.logs.entries[1][5:]
    model.logs.term = term
    model.logs.append(1, count=5)
    model.logs.compact(1, first, 10)

    with pytest.raises(RolledBackError, match="entry 7 of partition 1 differs"):
        model.run()

    assert model.repository.files == files


def test_a_new_chain_lacks_the_compacted_entries_and_replaces_the_old_one(model):
    model.run()
    deleted = bytes(model.logs.entries[1][3].body)
    model.logs.append(count=2)
    model.logs.compact(1, 2, 9)

    model.run(full=True, keep_us=0)

    (chain,) = model.chains
    files = [BackupFile(model.repository, name, ()) for name in chain.reachable]
    entries = [entry for file in files for _, block in file.read_blocks(file.table.blocks) for entry in block]
    assert not any(deleted in entry.data for entry in entries)
    assert_complete(model)
