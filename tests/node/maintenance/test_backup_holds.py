"""After a deletion, compactions wait until a backup has it; and all that they do not make wait."""

from unittest.mock import Mock

import pytest
from histories.remembering_engine import RememberingEngine
from node_cores.reverts import delete_and_compact, write
from node_storage.corruption import flip

from rewind_cluster import feature_levels
from rewind_cluster.batches import AppendRun, pack_runs
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.control_records import ContextLimits, SettingChange
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import ANY_VERSION, AppendBatch, Code
from rewind_node.health.status import status
from rewind_node.maintenance import backup_holds, defragmenter
from rewind_node.maintenance.deletion_progress import all_waiting
from rewind_node.partition import data_leader, data_partition
from rewind_node.storage.base import layout
from rewind_node.storage.base.disk_reserve import DiskSpace
from rewind_node.storage.base.errors import NoRoomError

HELD_MS = 4500  # A compaction that is not held has ended by then.
MONTH_US = 30 * 86_400_000_000  # The clocks begin at 0, which would count as the time of a defragmentation.


class Site:
    """Three nodes with a backup. `streams` has a stream of each partition."""

    def __init__(self, cluster):
        for host in cluster.hosts:
            host.engine, host.wall_ahead_us = RememberingEngine(), MONTH_US
        self.cluster, self.hosts = cluster.start(), cluster.hosts
        self.streams = {cluster.partition_of(f"order-{number}"): f"order-{number}" for number in range(20)}
        cluster.until(lambda: all(host.state.map.level == feature_levels.PROGRAM for host in self.hosts))
        self.back_up()

    def back_up(self):
        self.cluster.turns(5)
        timestamp = max(host.state.clock.read(host.state.wall_us) for host in self.hosts)
        for host in self.hosts:
            host.state.last_backup.record(timestamp, host.state.wall_us)

    def delete(self, partition=1):
        write(self.cluster, "Placed", self.streams[partition])
        delete_and_compact(self.cluster, stream=self.streams[partition])
        return self.cluster.await_leader(partition).state.replicas[partition].raft.log.last_index

    def erase(self, partition):
        write(self.cluster, "Placed", self.streams[partition])
        client = self.cluster.client(f"eraser-{self.cluster.now_us}")
        tombstone = pack_events(Events(bytes(range(16)), [Tombstone.ERASED.value], [b'{"versions":"all"}'], None))
        request = DeletionRequest(Tombstone.ERASED)
        run = AppendRun(1, b"", [self.streams[partition]], [ANY_VERSION], None, None, tombstone, deletion=request)
        batch = AppendBatch(partition, 1, client.session(partition), 1, 1, client.deadline_us, 0)
        client.send(self.cluster.await_leader(partition), batch, *pack_runs([run]))
        assert client.answer(partition, 1)[0] == Code.OK

    def change(self, record):
        self.cluster.await_leader(CONTROL).state.control.change(lambda: [record], lambda *_: None)

    def compacted(self, partition=1):
        return [host.state.replicas[partition].compacted for host in self.hosts]

    def assert_held(self, partition=1, below=1):
        self.cluster.turns(HELD_MS)
        assert max(self.compacted(partition)) < below

    def until_compacted(self, partition=1):
        self.cluster.until(lambda: all(self.compacted(partition)))

    def ms_until_gone(self):
        begun_us = self.cluster.now_us
        self.cluster.until(lambda: all_waiting(self.hosts[0].state))
        self.cluster.until(lambda: not all_waiting(self.hosts[0].state), 30_000)
        return (self.cluster.now_us - begun_us) // 1000


@pytest.fixture
def site(make_cluster, monkeypatch):
    monkeypatch.setattr(data_leader, "SNAPSHOT_INTERVAL_US", 500_000)
    monkeypatch.setattr(data_partition, "CHECKPOINT_INTERVAL_US", 400_000)
    monkeypatch.setattr(defragmenter, "DELAY_US", 6_000_000)
    return Site(make_cluster(3, partitions=2))


@pytest.fixture
def held(site):
    site.delete()
    site.assert_held()
    return site


def test_the_next_backup_ends_the_wait_although_deletions_go_on(held):
    held.cluster.turns(2000)
    assert [row["stage"] for row in status(held.hosts[0].state)["deletions"]["waiting"]] == ["backup"]

    held.back_up()
    later_index = held.delete()

    held.until_compacted()
    held.assert_held(below=later_index)


def test_a_backup_at_once_after_the_deletion_is_enough(site):
    site.delete()
    site.back_up()

    site.until_compacted()


def test_the_wait_outlasts_a_restart_of_all_nodes(held):
    for host in held.hosts:
        host.engine.commit()
        host.crash()
    held.cluster.start()

    held.cluster.turns(3000)

    held.assert_held()


def test_only_a_backup_that_has_the_deletion_ends_the_wait_after_a_clock_was_ahead(site):
    for host in site.hosts:
        host.state.clock.observe(host.state.wall_us + 3_600_000_000 << COUNTER_BITS)
    site.cluster.turns(50)
    before = max(host.state.clock.read(host.state.wall_us) for host in site.hosts)
    site.cluster.turns(1500)
    site.delete()
    site.assert_held()
    for host in site.hosts:  # A run that began before the deletion ends only now.
        host.state.last_backup.record(before, host.state.wall_us)
    site.assert_held()

    site.back_up()

    site.until_compacted()


def test_an_erasure_alone_holds_nothing_also_in_a_stream_that_was_deleted_before(held):
    held.back_up()
    held.until_compacted()
    before = max(held.compacted())

    held.erase(1)
    held.cluster.turns(HELD_MS)

    assert min(held.compacted()) > before


def test_a_deletion_holds_the_other_partitions_too(held):
    held.erase(2)

    held.assert_held(2)


@pytest.mark.parametrize("partition", [1, 2])
def test_an_erasure_is_gone_as_soon_as_without_backups(held, monkeypatch, make_cluster, partition):
    held.erase(partition)
    with_hold_ms = held.ms_until_gone()
    monkeypatch.setattr(backup_holds.BackupHolds, "_recovery_point", lambda _: 0)
    plain = Site(make_cluster(3, partitions=2))
    plain.erase(partition)

    assert with_hold_ms <= plain.ms_until_gone() + 2000  # The nodes' reports are a second apart.
    assert [host.state.defragmentations for host in held.hosts] == [1, 1, 1]


def test_an_erasure_ends_no_wait_before_a_defragmentation_is_due(site):
    site.erase(1)
    site.ms_until_gone()
    index = site.delete()

    site.erase(1)
    site.cluster.turns(defragmenter.DELAY_US // 1000)

    site.assert_held(below=index)


@pytest.mark.parametrize(
    "record",
    [SettingChange("backup-max-age", "1s"), SettingChange("defrag-every", "1s"), ContextLimits("default", 1)],
)
def test_nothing_waits_for_an_overdue_backup_or_in_haste_or_at_a_limit(held, record):
    held.change(record)

    held.until_compacted()


def test_nothing_waits_while_one_disk_is_short(held):
    held.hosts[0].core.set_disk_space(DiskSpace(4 << 30, 1 << 30))

    held.until_compacted()


@pytest.mark.parametrize("share_of", ["the free space", "the room for a defragmentation"])
def test_nothing_waits_once_new_entries_have_taken_their_share(site, monkeypatch, share_of):
    if share_of == "the free space":
        monkeypatch.setattr(backup_holds, "FREE_SHARE_MAX", 4000 / site.hosts[0].state.store.space.free_bytes)
    else:
        monkeypatch.setattr(RememberingEngine, "defragmentation_room", lambda _: 16_000)
    site.delete()
    site.assert_held()

    for _ in range(30):
        write(site.cluster, "Placed", site.streams[2])

    site.until_compacted()


def test_an_erasure_ends_no_wait_if_there_is_no_room_to_defragment(held, monkeypatch):
    monkeypatch.setattr(RememberingEngine, "defragmentation_room", lambda _: -1)
    monkeypatch.setattr(RememberingEngine, "defragment", Mock(side_effect=NoRoomError("no room")))

    held.erase(2)
    held.cluster.until(lambda: all(host.state.deletions.lacks_room for host in held.hosts))

    held.assert_held()


def test_an_erasure_in_a_stream_that_was_then_deleted_waits_for_no_backup_after_a_restart(site):
    site.erase(1)
    site.delete(1)
    site.cluster.turns(1500)
    for host in site.hosts:
        host.engine.commit()
        host.crash()
    site.cluster.start()

    site.ms_until_gone()

    assert [host.state.defragmentations for host in site.hosts] == [1, 1, 1]


def test_the_last_report_of_a_dead_node_with_a_short_disk_ends_no_wait(site):
    dead, *others = site.hosts
    dead.core.set_disk_space(DiskSpace(4 << 30, 1 << 30))
    site.cluster.turns(1500)
    dead.crash()
    site.hosts = others
    site.cluster.turns(3000)

    site.delete()

    site.assert_held()


def test_a_damaged_replica_that_has_compacted_alone_is_repaired(held):
    host = next(each for each in held.hosts if each is not held.cluster.await_leader(1))
    write(held.cluster, "Kept", held.streams[1])
    host.core.compactor.holds._recovery_point = lambda: 0
    held.cluster.until(lambda: host.state.replicas[1].compacted)
    table = layout.log_table(1)
    (key,) = (key for key, value in host.engine.scan(table, b"", layout.NUMBERS_END) if b"Kept" in value)
    flip(host, table, key)

    host.state.replicas[1].quarantine("a read has found the damage")

    held.cluster.until(lambda: host.state.repairs)
    held.cluster.until(lambda: not host.state.repairs)
    assert b"Kept" in host.state.store.entry(1, int.from_bytes(key))
