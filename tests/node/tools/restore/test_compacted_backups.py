"""Restores from backups of compacted logs."""

import pytest

from rewind_cluster.deletion.records import LowWatermark, pack_watermark
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.util.formatting import shown_time
from rewind_node.exits import UsageError
from rewind_node.formation.log_report import read_log_report
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.prepared import Prepared, Recovery, read_prepared
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.restore import logs
from rewind_node.tools.restore.logs import revert_to_finished
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.restorer import Restorer, SilentObserver, UnusableBackupError
from rewind_node.tools.restore.state import finished_restore


class Interrupter(SilentObserver):
    """An observer that ends a restore as soon as it has stored a gap."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store

    def advanced(self, _entry_bytes: int) -> None:
        last = self._store.last_index(1)
        if last and any(Entry.decode(data).is_gap for data in self._store.scan_entries(1, 1, last)):
            raise KeyboardInterrupt


@pytest.fixture
def store(monkeypatch) -> NodeStore:
    monkeypatch.setattr(logs, "COMMIT_BYTES", 1)
    return NodeStore(MemoryEngine())


def restorer(store, history, observer=None) -> Restorer:
    return Restorer(store, history.repository, RestoreOptions(), observer)


def assert_same_state(store, history):
    index = EventIndex(1, store, store.known_state(1).applied)
    assert index.applied == store.last_index(1) == history.logs[1][-1].index
    assert index.snapshots.is_complete
    assert index.snapshot().differences(history.applied(1).snapshot()) == []


def compact_and_back_up(history, chain, first=3) -> int:
    """Return the time of the snapshot."""
    history.grow(20)
    history.compact(1, first)
    since_us = history.now_us
    history.append(1)
    history.back_up(chain)
    return since_us


def test_a_compacted_log_is_restored_with_its_sessions_and_marks(store, history):
    compact_and_back_up(history, history.new_chain())

    restorer(store, history).restore()

    assert_same_state(store, history)


@pytest.mark.parametrize("has_new_chain", [False, True])
def test_a_standby_continues_with_a_gap_that_covers_its_last_entry(store, history, has_new_chain):
    chain = history.new_chain()
    history.grow_backup(1, chain=chain)
    standby = restorer(store, history)
    standby.restore()

    compact_and_back_up(history, history.new_chain() if has_new_chain else chain)
    standby.advance()

    assert_same_state(store, history)


def test_a_time_between_a_recovery_point_and_a_compaction_is_refused_with_the_nearest_times(store, history):
    chain = history.new_chain()
    (earlier,) = history.grow_backup(1, chain=chain)
    since_us = compact_and_back_up(history, chain)

    with pytest.raises(UsageError, match=f"can have is {shown_time(earlier.time_us)} or {shown_time(since_us)}"):
        restorer(store, history).restore(since_us - 1)

    restorer(store, history).restore(earlier.time_us)
    restorer(store, history).restore(since_us)
    assert EventIndex(1, store, store.last_index(1)).snapshots.last == store.last_index(1)


def test_a_time_before_the_newest_chains_compaction_is_restored_from_an_older_chain(store, history):
    (earlier,) = history.grow_backup(1)
    expected = history.log_until(1, earlier.time_us - 3000)
    compact_and_back_up(history, history.new_chain())

    with pytest.raises(KeyboardInterrupt):
        restorer(store, history, Interrupter(store)).restore()
    restorer(store, history).restore(earlier.time_us - 3000)

    assert list(store.scan_entries(1, 1, store.last_index(1))) == [entry.data for entry in expected]


def test_a_standby_that_is_interrupted_after_a_gap_returns_to_its_last_finished_time(store, history):
    chain = history.new_chain()
    (earlier,) = history.grow_backup(1, chain=chain)
    expected = history.log_until(1, earlier.time_us)
    restorer(store, history).restore()
    compact_and_back_up(history, chain)
    with pytest.raises(KeyboardInterrupt):
        restorer(store, history, Interrupter(store)).restore()

    revert_to_finished(store, history.cluster_id, earlier.time_us)

    assert read_prepared(store).restore.finished
    assert list(store.scan_entries(1, 1, store.last_index(1))) == [entry.data for entry in expected]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_standby_that_is_interrupted_after_a_gap_keeps_its_logs_in_a_run_to_an_earlier_time(
    store, history, is_damaged
):
    old_chain = history.new_chain()
    (first,) = history.grow_backup(1, chain=old_chain)
    restorer(store, history).restore()
    (second,) = history.grow_backup(1, chain=old_chain)
    expected = history.log_until(1, (first if is_damaged else second).time_us)
    compact_and_back_up(history, history.new_chain())
    with pytest.raises(KeyboardInterrupt):
        restorer(store, history, Interrupter(store)).restore()

    if is_damaged:
        history.repository.files[first.path] = b""
        history.repository.files[second.path] = history.repository.files[second.path][:-1] + b"?"
        with pytest.raises(UnusableBackupError):
            restorer(store, history).restore(second.time_us)
        revert_to_finished(store, history.cluster_id, first.time_us)
    else:
        restorer(store, history).restore(second.time_us)

    assert read_prepared(store).restore.finished
    assert list(store.scan_entries(1, 1, store.last_index(1))) == [entry.data for entry in expected]


def test_a_run_that_is_interrupted_while_it_adds_partitions_returns_to_the_finished_ones(store, history):
    compact_and_back_up(history, history.new_chain())
    done = Restorer(store, history.repository, RestoreOptions(only=frozenset({2}))).restore()
    with pytest.raises(KeyboardInterrupt):
        restorer(store, history, Interrupter(store)).restore()

    revert_to_finished(store, history.cluster_id, done.until_us)

    assert finished_restore(store) == done
    history.assert_restored(store, done.until_us, [0, 2])
    restorer(store, history).restore()
    assert_same_state(store, history)


def test_a_restore_counts_the_later_deletions_that_it_undoes(store, history):
    chain = history.new_chain()
    history.grow_backup(1, chain=chain)
    until_us = history.now_us
    for stream in ("order-1", "order-2"):
        history.delete_stream(1, stream)
        history.delete_stream(2, stream)
        history.back_up(chain)

    assert restorer(store, history).restore(until_us).undone.deletions == 4


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_log_that_ends_before_its_horizon_counts_up_to_its_first_gap_in_a_recovery(store, history, is_damaged):
    compact_and_back_up(history, history.new_chain(), first=3)
    restorer(store, history).restore()
    prepared, before_snapshot = read_prepared(store), history.logs[1][-3].index
    assert not read_log_report(store, prepared).logs[1].incomplete

    if is_damaged:
        prepared = Prepared(prepared.source_cluster, prepared.restore, Recovery(damaged={1: before_snapshot}))
    else:
        store.truncate(1, before_snapshot + 1)
        assert store.drop_indexes(1, 100_000)
    log = read_log_report(store, prepared).logs[1]

    assert (log.index, log.voter, log.damaged, log.incomplete) == (2, False, True, True)
    assert log.stored_index >= before_snapshot


def test_a_log_that_was_catching_up_counts_with_all_that_an_earlier_snapshot_completes(store, history):
    compact_and_back_up(history, history.new_chain())
    complete_index = history.logs[1][-1].index
    compact_and_back_up(history, history.new_chain(), first=complete_index + 1)
    restorer(store, history).restore()
    store.truncate(1, history.logs[1][-2].index)
    assert store.drop_indexes(1, 100_000)

    log = read_log_report(store, read_prepared(store)).logs[1]

    assert (log.index, log.damaged, log.incomplete) == (complete_index, True, True)


@pytest.mark.parametrize("is_indexed", [False, True])
def test_a_recovery_does_not_reuse_the_number_of_a_context_that_has_only_a_final_watermark(store, history, is_indexed):
    last = history.logs[1][-1]
    history._add(1, RECORDS, pack_watermark(LowWatermark(7, 0, last.index, last.timestamp, last.timestamp)))
    history.back_up(history.new_chain())
    restorer(store, history).restore()
    if not is_indexed:
        assert store.drop_indexes(1, 100_000)

    assert read_log_report(store, read_prepared(store)).last_context == 7
