"""A partition with many sessions logs snapshots less often, but not where appends may wait for a compaction."""

import pytest
from node_cores.shared_world import SharedWorld
from planted.compaction_scripts import lab as make_lab

from rewind import StorageFull
from rewind_node.partition import data_leader
from rewind_node.storage.base.disk_reserve import DiskSpace

MIB = 1 << 20
INTERVAL_US = 2_000_000


@pytest.mark.parametrize(
    ("sessions", "low", "intervals"), [(4, "", 3), (0, "", 1), (4, "leader", 1), (4, "follower", 1)]
)
def test_many_sessions_prolong_the_pause_unless_a_disk_runs_low_during_it(
    make_cluster, monkeypatch, sessions, low, intervals
):
    with make_lab(make_cluster) as lab, monkeypatch.context() as patch:
        patch.setattr(data_leader, "SNAPSHOT_INTERVAL_US", INTERVAL_US)
        patch.setattr(data_leader, "SESSIONS_PER_INTERVAL", 2)
        for number in range(sessions):
            lab.cluster.client(f"visitor-{number}").session(1)
        snapshots, times = lab.replica(lab.leader).index.snapshots, []

        for _ in range(2):
            lab.append("s", b"")
            lab.delete("s")
            lab.cluster.until(lambda: snapshots.is_due)
            lab.cluster.until(lambda: not snapshots.is_due)
            times.append(lab.cluster.now_us)
            if low:
                getattr(lab, low).state.store.space = DiskSpace(30 * MIB, 8 * MIB)

    assert (times[1] - times[0]) // INTERVAL_US == intervals


@pytest.mark.slow
def test_a_full_context_resumes_within_half_a_minute_of_a_deletion_however_many_sessions_there_are(monkeypatch):
    world = SharedWorld()
    monkeypatch.setattr(data_leader, "SNAPSHOT_INTERVAL_US", 10_000_000)
    monkeypatch.setattr(data_leader, "SESSIONS_PER_INTERVAL", 0.25)  # The one client counts as 4,096.
    world.result(world.delete())
    world.wait(2_000_000)
    world.limit(max_bytes="1MB")  # The pause after the deletion's snapshot has begun already.
    world.result(world.write("upload", size=1_000_000))
    world.wait(2_000_000)
    world.finish(refused := world.write("order"))
    assert isinstance(refused.error, StorageFull)

    world.result(world.delete("upload"))
    world.wait(30_000_000)

    world.result(world.write("order"))
