"""Deleting never fills a disk, and a full disk never stops a node: node cores on the real engine and small volumes."""

import shutil
from contextlib import contextmanager
from random import Random

import pytest
from long_runs import long_only, scaled
from node_cores.operator import becomes_well
from node_cores.small_volumes import DOOMED, KEPT, MIB, Plan, Run, run_seed
from real_nodes.shell import run_script

from rewind_cluster.control_records import SettingChange
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.names import CONTROL
from rewind_node.health.status import status
from rewind_node.storage.base.errors import StorageFullError
from rewind_node.storage.engine.headroom import HEADROOM_BYTES

pytestmark = pytest.mark.usefixtures("quiet_logs")

LARGE = (100_000, 100_000)  # sizes of events that fill a disk quickly


@pytest.fixture
def filled(tmp_path, mount):
    """Return a function that runs a cluster whose disks are as full as a plan says."""

    @contextmanager
    def run(**plan):
        with Run(Plan(**plan), Random(1), tmp_path, mount) as started:
            started.start()
            started.fill()
            yield started

    return run


def stages(run):
    return {row["stage"] for row in status(run.members[0].state)["deletions"]["waiting"]}


@pytest.mark.parametrize("seed", range(scaled(6)))
def test_nodes_serve_and_start_again_whatever_is_deleted_on_a_disk_however_full(tmp_path, mount, seed):
    run_seed(seed, tmp_path, mount)


@pytest.mark.parametrize(("percent_full", "is_held"), [(50, True), (80, False)])
def test_steady_deletions_between_two_backups_do_not_fill_a_disk(filled, percent_full, is_held):
    with filled(sizes=LARGE, doomed_share=1, percent_full=percent_full, deletion="streams") as run:
        state, seen = run.members[0].state, set()
        state.last_backup.record(state.clock.read(state.wall_us), state.wall_us)

        for _ in range(150):  # They write more than the disk has free.
            assert all(run.append() for _ in range(2))
            run.delete()
            run.cluster.turns(1000)
            seen |= stages(run)

        assert ("backup" in seen) == is_held


@pytest.mark.parametrize(("deletion", "share"), [("context", 1), *long_only(("erasure", 0.5))])
def test_deleting_a_sixth_of_a_full_disk_s_events_from_among_the_others_frees_their_space(filled, deletion, share):
    with filled(sizes=(1400, 1900), doomed_share=1 / 6 / share, deletion=deletion, share=share) as run:
        before = run.members[0].used_bytes

        run.delete()
        run.settle()

        assert run.members[0].used_bytes < 0.9 * before
        assert run.append_to_default()
        run.check_events()


def test_an_erasure_that_needs_room_waits_and_says_so_until_a_later_deletion_has_made_room(filled):
    with filled(sizes=(200, 900), deletion="fields") as run:
        host = run.members[0]
        run.leave_free(5)
        before = host.used_bytes

        run.delete()
        run.settle()

        assert stages(run) == {"no-space"}
        assert host.used_bytes < before + MIB // 4
        run.check_events()
        run.delete_context(KEPT)
        run.cluster.until(lambda: stages(run) == {"defrag"}, 60_000)
        assert run.append_to_default()
        run.check_events()


def test_with_a_third_of_the_reserve_left_sessions_and_tombstones_are_refused_and_deleting_a_context_helps(filled):
    with filled(sizes=(50_000, 50_000)) as run:
        assert run.open_session()
        run.leave_free(8 / 3)
        stream = next(stream for context, stream in run.events if context == DOOMED)

        assert not run.open_session()
        assert not run.delete_from(stream, DeletionRequest(Tombstone.DELETED))
        run.delete()
        run.settle()

        assert run.append_to_default()


def test_a_follower_with_little_room_survives_a_catch_up_that_is_larger_and_completes_it_once_it_has_room(filled):
    with filled(nodes=3, sizes=LARGE, batch=70, percent_full=0, writers={"catch-up"}) as run:
        late = run.members[-1]
        assert run.append()
        late.add_file("late file", shutil.disk_usage(late.path).free - 3 * MIB)

        late.start()
        run.run_while_reading(6000)
        (late.path / "late file").unlink()

        run.cluster.until(lambda: status(late.state)["well"])


def test_many_small_deletions_on_a_full_disk_add_up_until_appends_are_accepted(filled):
    with filled(sizes=(700, 1400), doomed_share=0.95, deletion="streams", share=0.02) as run:
        before = run.members[0].used_bytes

        for _ in range(10):  # Each has its own pass.
            run.delete()
            run.cluster.turns(11_000)

        assert run.members[0].used_bytes < 0.9 * before
        assert run.append()


@pytest.mark.parametrize(("free_mib", "count", "is_stored"), [(14.5, 80, True), (9, 40, False)])
def test_a_large_append_fits_on_the_followers_too_or_is_refused_and_leaves_room_for_a_deletion(
    filled, free_mib, count, is_stored
):
    with filled(nodes=3, sizes=LARGE, batch=20, percent_full=0) as run:
        run.leave_free(free_mib)

        assert run.append_to(1, count) == is_stored

        run.check_events()
        run.check_that_deleting_all_makes_room()


def test_the_index_rows_of_long_names_leave_room_for_a_deletion(filled):
    with filled(sizes=LARGE, percent_full=0) as run:
        run.leave_free(40)

        while run.append_to_new_streams(2000, name_bytes=250):
            run.cluster.turns(20)
        run.cluster.turns(15_000)

        assert run.members[0].state.store.space.allows_tombstones
        run.check_that_deleting_all_makes_room()


# Disks that differ.


def test_disks_that_lose_their_last_byte_in_turn_recover_without_a_restart(filled):
    with filled(nodes=3, sizes=LARGE, batch=5, percent_full=0) as run:
        accepted = []
        for host in run.members:
            host.add_file("late file")
            run.cluster.turns(3000)
            accepted.append(run.append())

        run.remove_other_files()

        assert accepted == [True, False, False]
        assert run.append()
        run.check_events()


def leave_followers_free(run, mib):
    run.leave_free(mib, *(host for host in run.members if host is not run.cluster.leader(1)))
    run.cluster.turns(2000)  # until they have reported that


def test_a_leader_with_room_refuses_an_append_that_would_exhaust_its_followers(filled):
    with filled(nodes=3, sizes=LARGE, batch=20, percent_full=0) as run:
        leave_followers_free(run, 8.5)

        assert not run.append_to(1, 72)
        assert run.append_to(1, 1)

        run.check_that_deleting_all_makes_room()


def test_a_leader_with_room_refuses_tombstones_before_they_exhaust_its_followers(filled):
    with filled(nodes=3, sizes=LARGE, batch=20, percent_full=0) as run:
        leave_followers_free(run, 2.6)
        fields = [f"{number:0200}" for number in range(20)]  # These make each tombstone large.
        count, stream = 0, next(stream for context, stream in run.events if context == DOOMED)

        while run.delete_from(stream, DeletionRequest(Tombstone.ERASED, 2, fields=fields)):
            count += 1
            assert count < 500

        assert count > 10
        assert not any(host.state.storage_exhausted for host in run.members)
        run.check_that_deleting_all_makes_room()


@pytest.mark.parametrize("file_system", ["tmpfs", *long_only("ext4", "xfs")])
def test_a_follower_that_appends_have_filled_keeps_its_headroom_and_survives_the_last_byte(filled, file_system):
    with filled(nodes=3, sizes=LARGE, more_mib=(20, 20), file_system=file_system) as run:
        small = run.members[2]

        assert small.headroom_bytes >= HEADROOM_BYTES
        small.add_file("runaway file")
        run.restart()
        run.run_while_reading(4000)
        run.remove_other_files()
        run.check_events()


@pytest.mark.parametrize("deletion", ["context", "streams", *long_only("retention")])
def test_two_small_nodes_of_four_that_appends_have_filled_commit_deletions(filled, deletion):
    with filled(nodes=4, sizes=LARGE, doomed_share=1, percent_full=0, deletion=deletion) as run:
        run.leave_free(9, *run.members[:2])
        for _ in range(140):
            run.append()
        assert not run.append()

        run.delete()
        run.settle()

        assert run.append_to_default()
        becomes_well(run.cluster)


def test_a_node_that_is_full_and_behind_says_that_deletions_miss_it_and_is_well_with_new_data(filled):
    with filled(nodes=3, sizes=LARGE, more_mib=(16, 16), doomed_share=0.75) as run:
        run.delete()
        run.settle()
        run.restart()
        run.cluster.turns(5000)

        assert [host.is_full_and_behind for host in run.members] == [False, False, True]
        assert "node n3: no room for the entries of partitions 1-2" in str(status(run.members[0].state)["attention"])
        run.replace_full_nodes()
        run.check_events()


def test_a_full_node_catches_up_by_itself_if_all_events_that_it_has_missed_are_deleted(filled):
    with filled(nodes=3, sizes=LARGE, more_mib=(12, 12), doomed_share=1) as run:
        run.cluster.turns(5000)
        assert "no room for the entries of partitions 1-2" in str(status(run.members[2].state)["reasons"])

        run.delete()

        becomes_well(run.cluster)


@pytest.mark.parametrize("has_free_bytes", [True, False])
def test_a_full_node_learns_of_a_new_node_and_deletes_a_replica_that_moves_away(filled, has_free_bytes):
    with filled(nodes=3, sizes=LARGE, more_mib=(5, 5), writers={"move"}) as run:
        *large, small, new = run.cluster.hosts
        for host in (*large, new):
            (host.path / "another file").unlink()
        run.cluster.turns(1000)
        for _ in range(5):
            assert run.append()
        assert small.is_full_and_behind
        if not has_free_bytes:
            small.add_file("runaway file")

        new.start()

        store = small.state.store
        run.wait(lambda: not {1, 2} <= {*store.partitions(), *store.half_dropped_partitions()}, 60)
        assert "check the network" not in str(status(new.state)["attention"])
        (small.path / "runaway file").unlink(missing_ok=True)
        becomes_well(run.cluster)
        run.check_events()


def test_a_node_without_a_free_byte_stores_changes_of_the_map_only_while_votes_still_fit(filled):
    with filled(nodes=3, sizes=LARGE, percent_full=0) as run:
        full = run.members[2]
        full.add_file("runaway file")
        run.cluster.turns(3000)
        control, leader = full.state.control, run.cluster.await_leader(CONTROL).state.control
        before = control.applied

        for _ in range(120):
            leader.change(lambda: [SettingChange("copy-share", f"{10:<2000}%")] * 10, lambda *_: None)
            run.cluster.turns(20)

        assert before < control.applied < leader.applied
        run.restart()
        run.cluster.turns(3000)
        run.remove_other_files()


# The headroom.


def test_xfs_keeps_no_more_than_the_headroom_beyond_the_end_of_the_file(filled):
    with filled(sizes=LARGE, batch=60, percent_full=0, file_system="xfs") as run:
        assert HEADROOM_BYTES <= run.members[0].headroom_bytes <= HEADROOM_BYTES + MIB
        run.restart()
        run.check_events()


def test_a_node_that_loses_the_last_byte_during_a_commit_beyond_its_headroom_exits_and_starts_again(
    filled, monkeypatch
):
    with filled(sizes=LARGE, percent_full=0) as run:
        (host,) = run.members
        space = host.directory.reserve.measure()
        monkeypatch.setattr(host.directory.reserve, "measure", lambda: space)
        host.add_file("runaway file")

        with pytest.raises(StorageFullError):
            run.append_to(1, 60)
        host.crash()
        host.start()

        run.check_events()


def test_a_full_xfs_gets_back_only_what_exceeds_the_headroom(filled):
    with filled(sizes=LARGE, percent_full=0, file_system="xfs") as run:
        (host,) = run.members
        host.stop()
        file = host.path / "data" / "shard-0" / "data.mdb"
        length = file.stat().st_size + HEADROOM_BYTES + MIB * 5 // 4
        run_script(f"fallocate --keep-size --length {length} {file}")
        host.add_file("runaway file")

        host.start()

        assert HEADROOM_BYTES <= host.headroom_bytes <= HEADROOM_BYTES + MIB
