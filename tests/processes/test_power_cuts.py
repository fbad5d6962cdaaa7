"""Power cuts under the real storage engine, before syncs and changes of names: nothing is lost, and everything starts.

Each test runs real programs once on a recording disk, and then cuts the record at a sample of moments, in several ways.
TEST_FACTOR enlarges the sample, and is its seed.
"""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial

import pytest
from chaos.plants import NODE_PROGRAM
from long_runs import scaled
from node_storage.searching import files_with
from power_cuts.recording_disk import SYNC_S, recording_disk
from power_cuts.states import LOSSES, ONLY_SYNCED, Files
from power_cuts.trial import Trial, labels_in
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import command
from real_nodes.last_release import last_release
from waiting import until

import rewind
from rewind_cluster.raft.log import RaftLog
from rewind_node.cli import execute
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.prepared import read_prepared, stored_bootstrap_record
from rewind_node.storage.log.stored_terms import StoredTerms
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

NAME = b"a name to erase"
BEYOND_JOURNAL = (300_000,)  # LMDB commits such an event itself, and the journal begins its next generation.
CALLERS = 4
# An answer that is one sync early comes before that sync's end even on a busy machine, and the loop goes on during it.
on_slow_disks = pytest.mark.parametrize("trial", [0.04], indirect=True, ids=["slow disks"])


@pytest.fixture
def trial(request, tmp_path, mount):
    with recording_disk(tmp_path, getattr(request, "param", SYNC_S)) as disk:
        yield Trial(disk, mount(tmp_path / "scratch", 512 << 20), seed=scaled(1))


def succeed(*words, **program):
    result = command(*words, **program)
    assert result.code == 0, result.err
    return result.out


def restart(nodes, stop, program=PROGRAM):
    stop()
    nodes.stop()
    nodes.program[:] = program
    nodes.serve()


def test_three_nodes_keep_every_event_from_their_first_start_through_defragmentations_and_restarts(trial):
    def stores_name(*, is_compressed):
        store.append("person", rewind.NewEvent("Registered", NAME * 9))
        found = command("dump", trial.disk.path / "n1", "--search", NAME.decode(), program=execute).out
        return is_compressed in {json.loads(line).get("compressed") for line in found.splitlines()}

    with trial.nodes(trial.disk.path, 3) as nodes, ThreadPoolExecutor() as pool:
        with rewind.connect(nodes.serve().url, timeout=WAIT_MAX_S) as store:
            admin = partial(succeed, "--servers", nodes.servers, "--timeout", WAIT_MAX_S)
            for compression in ("off", "zstd"):  # The defragmentation then compresses the first half.
                admin("settings", "compression", compression)
                until(partial(stores_name, is_compressed=compression == "zstd"), "the search finds the name")
                trial.append(nodes, 10, (10, 3000, 30_000, 100_000), is_text=True)
            trial.append(nodes, 1, BEYOND_JOURNAL)
            store.erase("person", versions=rewind.ALL)
        admin("settings", "defrag-every", "1s")
        erasing = pool.submit(admin, "deletions", "--wait")
        while not wait([erasing], 0.2).done:
            trial.append(nodes, 1, is_text=True)
        erased = erasing.result() and trial.disk.now
        for stop in (nodes.kill_all, nodes.stop):
            restart(nodes, stop)
            trial.append(nodes, 3, is_text=True)

    def check_erased(state):
        assert not files_with(NAME, state), "the name is back"

    switches = 0
    for cut in trial.cuts():
        trial.check_logs(cut, 3, check_erased if cut.moment >= erased else lambda _: None)
        switches += (is_switch := cut.where.endswith("shard-0/data.mdb") and "and names" in cut.where)
        if is_switch and switches == 1:
            with trial.after(cut) as state:
                trial.check_serving(trial.nodes(state, 3), cut.moment)
    assert switches


def test_a_journal_that_is_not_synced_is_found_to_lose_events(trial):
    with trial.nodes(trial.disk.path, program=[*NODE_PROGRAM, "commit without sync", ""]) as nodes:
        trial.append(nodes.serve(), 5)
        nodes.kill_all()

    with pytest.raises(AssertionError, match="acknowledged events are not on a majority"):
        [trial.check_logs(cut) for cut in trial.cuts()]


def cut_power_during_syncs(trial, program):
    """Append from several threads, and cut the power of all nodes between answers and the ends of the next syncs."""
    with trial.nodes(trial.disk.path, 3, program) as nodes, ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(partial(trial.append, nodes.serve()), [scaled(10)] * CALLERS))
        nodes.kill_all()
    for cut in trial.cuts_after_acknowledgements(scaled(10)):
        trial.check_logs(cut, 3)


@on_slow_disks
def test_three_nodes_acknowledge_nothing_that_was_written_during_a_sync_before_the_next_has_ended(trial):
    cut_power_during_syncs(trial, PROGRAM)


@on_slow_disks
@pytest.mark.tooling
def test_an_acknowledgement_by_an_earlier_sync_is_found_to_lose_events(trial):
    with pytest.raises(AssertionError, match="acknowledged events are not on a majority"):
        cut_power_during_syncs(trial, [*NODE_PROGRAM, "acknowledged by an earlier sync", ""])


def test_nothing_is_lost_when_the_journal_is_cleared_after_its_last_generation(trial):
    with trial.nodes(trial.disk.path) as nodes:
        trial.append(nodes.serve(), 130, (250_000,))
        trial.append(nodes, 3)
    files, clearings = Files(trial.random), []
    for moment, change in trial.disk.changes():
        if change[0] in ("new", "names"):
            files.add(change)
        elif change[0] == "write" and not change[2] and files.path_of(change[1]).endswith("journal"):
            clearings += [moment] * (not any(change[3]))

    assert len(clearings) == 2
    for cut in trial.cuts(since=max(at for at in trial.acknowledged.values() if at < clearings[1])):
        trial.check_logs(cut)


def test_an_upgrade_a_rollback_and_a_second_upgrade_keep_every_event_and_the_right_terms(trial):
    old = last_release(trial.scratch / "release")
    with trial.nodes(trial.disk.path, program=old) as nodes:
        succeed("--servers", nodes.serve().servers, "--timeout", WAIT_MAX_S, "settings", "hold-level", "yes")
        trial.append(nodes, 5)
        upgraded = trial.disk.now
        for stop, program in ((nodes.kill_all, PROGRAM), (nodes.kill_all, old), (nodes.stop, PROGRAM)):
            restart(nodes, stop, program)
            trial.append(nodes, 3)
            trial.append(nodes, 1, BEYOND_JOURNAL)

    for cut in trial.cuts(since=upgraded):
        trial.check_logs(cut)
    with trial.after(cut) as state:
        with closing(DataDirectory.open(state / "n1")) as directory:
            stored, _ = StoredTerms(directory.engine, 1).read()
            assert (stored, len(stored)) == (RaftLog(directory.store.log_store(1)).term_starts(), 4)
        trial.check_serving(trial.nodes(state, program=old), cut.moment)


def test_a_recovery_can_be_repeated_until_it_is_reported_and_then_holds(trial):
    with trial.nodes(trial.disk.path, 2) as nodes:
        trial.append(nodes.serve(), 10)
        old_id = nodes.status()["cluster_id"]
    recover = partial(succeed, "recover", "--cluster", old_id, "--lost", "n2", "--data-dir", program=execute)
    began = trial.disk.now
    recover(trial.disk.path / "n1")
    prepared = trial.disk.now
    with trial.nodes(trial.disk.path) as nodes:
        trial.append(nodes.serve(), 3)

    started = 0
    for cut in trial.cuts(since=began):
        trial.check_logs(cut)
        with trial.after(cut) as state:
            if cut.moment < prepared:
                recover(state / "n1")
            with closing(DataDirectory.open(state / "n1")) as directory:
                is_prepared = read_prepared(directory.store) is not None
                assert is_prepared or stored_bootstrap_record(directory.store).cluster_id != old_id
            if started == (not is_prepared):  # One before the new cluster's bootstrap, and one after it.
                started += 1
                trial.check_serving(trial.nodes(state), cut.moment)
    assert started == 2


def test_a_key_file_is_durable_once_it_is_reported_as_made_or_rotated(trial):
    for options in ((), ("--add",)):
        succeed("key", trial.disk.path / "cluster.key", *options, program=execute)

        *_, end = trial.cuts()
        with trial.after(end, ONLY_SYNCED) as state:
            assert (state / "cluster.key").read_text() == (trial.disk.path / "cluster.key").read_text()


def test_a_restore_is_finished_by_the_same_command_and_then_holds(trial):
    (repository := trial.scratch / "repository").mkdir()
    with trial.nodes(trial.scratch / "source") as nodes:
        trial.append(nodes.serve(), 12, (300_000, 3000))
        point = json.loads(succeed("--servers", nodes.servers, "--json", "backup", "run", repository))
    words = "restore", repository, "--cluster", point["cluster_id"], "--until", point["until"], "--data-dir"
    succeed(*words, trial.disk.path / "n1", program=execute)

    for cut in trial.cuts():
        for loss in trial.random.sample(LOSSES, 2):
            with trial.after(cut, loss) as state:
                if cut.moment < trial.disk.now:
                    succeed(*words, state / "n1", program=execute)
                assert trial.due(0) <= labels_in(state / "n1")
    with closing(DataDirectory.open(state / "n1")) as directory:
        assert StoredTerms(directory.engine, 1).read()[0] == [(1, 1)]
    trial.check_serving(trial.nodes(state), 0)


def test_each_reported_recovery_point_can_be_restored_and_backups_go_on(trial):
    restored, points = trial.scratch / "restored", {0: set()}
    with trial.nodes(trial.scratch / "source") as nodes:
        back_up = partial(succeed, "--servers", nodes.serve().servers, "--timeout", WAIT_MAX_S, "backup", "run")
        for options in ((), (), ("--full",), ("--full", "--keep", "0s")):
            trial.append(nodes, 5)
            back_up(trial.disk.path, *options)
            points[trial.disk.now] = set(trial.acknowledged)

        for cut in trial.cuts():
            with trial.after(cut) as state:
                if due := points[max(moment for moment in points if moment <= cut.moment)]:
                    succeed("backup", "verify", state)
                    shutil.rmtree(restored, ignore_errors=True)
                    succeed("restore", state, "--data-dir", restored, program=execute)
                    assert due <= labels_in(restored)
                back_up(state)
