"""Runs in a repository that is full, damaged or shared with a copy of the cluster, and what they tell the nodes."""

from itertools import count

import pytest

from rewind.backup.history import ClusterCopyError, RolledBackError
from rewind.backup.summary import summarize
from rewind_cluster.backups import writer
from rewind_cluster.backups.errors import BackupError, RepositoryError, RepositoryFullError

DUE = {"full_every_us": 1}


def leave_room(model, room_bytes):
    model.repository.capacity_bytes = sum(map(len, model.repository.files.values())) + room_bytes


def test_increments_get_all_the_room_that_is_too_small_for_a_due_full_backup(model):
    model.logs.append(count=10)
    chain = model.run().point.chain
    leave_room(model, 4000)

    processes = [model.run(**DUE) for _ in range(3)]

    assert (model.chain_names, model.logs.problem) == ([chain], "no-room")
    assert all("does not fit" in process.warnings[0] for process in processes)
    model.assert_restorable(processes[-1].point.until_us)
    model.repository.capacity_bytes = None
    assert (model.run(**DUE).point.is_full, model.logs.problem) == (True, "")


def test_a_requested_full_backup_that_does_not_fit_fails_after_an_increment(model):
    model.run()
    leave_room(model, 2000)

    with pytest.raises(RepositoryFullError, match="does not fit"):
        model.run(full=True)

    assert len(model.reported) == 2


@pytest.mark.parametrize("policy", [{}, DUE], ids=["increment", "full backup"])
def test_pruning_needs_no_room(model, policy):
    for _ in range(4):
        old = model.run().point.chain
    model.run(full=True)
    model.advance(1_000_000)
    leave_room(model, 0)

    point = model.run(keep_us=1_000_000, **policy).point

    assert (point.pruned, point.is_full) == ([old], bool(policy))


@pytest.mark.slow
def test_a_run_without_room_never_deletes_a_chain_that_another_run_completes(make_model):
    for pause_at in count():
        model = make_model()
        model.run()
        leave_room(model, 2000)
        paused = model.process(**DUE).start().run_until(lambda model=model: len(model.chains) == 2)
        if not all(paused.step() for _ in range(pause_at)) or len(model.chains) == 1:
            break
        model.repository.capacity_bytes = None
        point = model.run(keep_us=0).point
        model.repository.after_change = lambda model=model, point=point: model.assert_restorable(point.until_us)

        paused.finish()
    assert pause_at > 20


def test_damage_is_reported_until_a_new_chain_has_a_recovery_point(model):
    process = model.run()
    del model.repository.files[model.chains[0].reachable[0].path]
    model.repository.refused = {"write"}

    with pytest.raises(RepositoryError):
        process.start().finish()
    during = model.logs.problem
    model.repository.refused = set()
    process.start().finish()

    assert (during, model.logs.problem) == ("damage", "")


@pytest.mark.parametrize("continued", [False, True])
def test_a_resized_file_is_found_in_a_chain_that_began_without_checksums(model, monkeypatch, continued):
    header = writer.Header
    monkeypatch.setattr(writer, "Header", lambda **fields: header(**fields | {"sizes_checksum": None}))
    model.run()
    monkeypatch.setattr(writer, "Header", header)
    if continued:
        assert not model.run().point.is_full
    path = model.chains[0].reachable[2].path
    model.repository.files[path] += b"!"

    assert summarize(model.repository, model.chains[0]).ok != continued
    assert path in model.run().warnings[0]


@pytest.mark.parametrize("full", [False, True])
def test_a_listing_that_lacks_new_files_is_blamed_on_the_storage(model, full):
    model.run()
    model.repository.lists_late = True

    with pytest.raises(BackupError, match="just written: check the storage"):
        model.run(full=full)


def test_credentials_that_cannot_read_anything_start_no_chain(model):
    model.run()
    storage, before = model.repository, dict(model.repository.files)
    storage.after_change = lambda: storage.unreadable.update(storage.files)
    storage.after_change()

    with pytest.raises(RepositoryError, match="even a new file cannot be read"):
        model.run()

    assert storage.files == before


@pytest.mark.parametrize("what", ["files", "folder"])
def test_an_unreadable_chain_that_was_never_compared_is_replaced_but_kept(model, what):
    model.run()
    before = dict(model.repository.files)
    model.repository.unreadable = set(before) if what == "files" else {model.chains[0].folder}

    first, second = model.run(keep_us=0), model.run(keep_us=0)

    assert (first.point.is_full, second.point.is_full) == (True, False)
    assert "cannot" in second.warnings[0]
    assert before.items() <= model.repository.files.items()


@pytest.mark.parametrize("storage", ["versioned", "ignoring deletions"])
def test_a_chain_whose_bytes_stay_is_not_called_pruned(model, storage):
    old = model.run().point.chain
    model.repository.is_versioned = True
    if storage != "versioned":
        model.repository.delete = lambda _: None

    process = model.run(full=True, keep_us=0)

    assert (process.point.pruned, [old in text for text in process.warnings]) == ([], [True])


@pytest.mark.parametrize("place", ["newest file", "older branch"])
@pytest.mark.parametrize("problem", ["copy", "rollback"])
def test_a_copy_of_the_cluster_is_named_unless_the_nodes_have_restarted_since(model, problem, place):
    model.run()
    started_us, original = model.now_us, [list(log) for log in model.logs.entries]
    model.run()
    path, model.logs.entries = model.chains[0].head.path, original
    if place == "older branch":
        model.repository.unlisted = {path}
        model.run()
        model.repository.unlisted = set()
    model.logs.running_since_us = started_us if problem == "copy" else model.now_us

    with pytest.raises(RolledBackError) as caught:
        model.run()

    assert model.logs.problem == problem
    assert isinstance(caught.value, ClusterCopyError) == (path in str(caught.value)) == (problem == "copy")
