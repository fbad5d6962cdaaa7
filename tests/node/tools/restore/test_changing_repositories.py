"""Restores from a repository that is pruned meanwhile, or of which parts cannot be read."""

from contextlib import nullcontext

import pytest

from rewind_cluster.backups.errors import RepositoryError
from rewind_cluster.util.formatting import shown_time
from rewind_node.exits import UsageError
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.restorer import Restorer, SilentObserver, UnusableBackupError


class Restore(SilentObserver):
    """A restore into an empty store. It lists the repository at once."""

    def __init__(self, history, **options):
        self.store, self.warnings = NodeStore(MemoryEngine()), []
        self.run = Restorer(self.store, history.repository, RestoreOptions(**options), self).restore

    def warned(self, text):
        self.warnings.append(text)


def folder_of(name):
    return f"{name.cluster_id}/{name.chain}/"


def before_each_read(history, action):
    read = history.repository.read
    history.repository.read = lambda path, *bounds: (action(path), read(path, *bounds))[1]


def replace_chain(history):
    history.repository.files.clear()
    history.grow_backup(2)


@pytest.mark.parametrize("reads", range(7))
@pytest.mark.parametrize("has_time", [False, True])
def test_a_restore_goes_on_with_the_chain_that_has_replaced_its_own(history, reads, has_time):
    until_us = history.grow_backup(4)[-1].time_us
    restore, countdown = Restore(history), iter(range(reads, -999, -1))
    before_each_read(history, lambda _: next(countdown) or replace_chain(history))

    restored = restore.run(until_us if has_time else None)

    assert restored.until_us == (until_us if has_time else history.now_us)
    history.assert_restored(restore.store, restored.until_us)
    assert "listed again" in restore.warnings[0]


def test_a_new_chain_that_is_compacted_serves_the_newest_time_but_no_given_one(history):
    until_us = history.grow_backup(2)[-1].time_us
    newest, given = Restore(history), Restore(history)
    history.compact(1, 3)
    replace_chain(history)

    assert newest.run().until_us == history.now_us
    with pytest.raises(UsageError, match="were compacted"):
        given.run(until_us)


def test_listing_again_never_leads_to_an_earlier_time(history):
    names = history.grow_backup(3)
    restore = Restore(history)
    history.repository.delete(names[-1].path)

    with pytest.raises(UnusableBackupError, match=f"is missing; .* is {shown_time(names[-2].time_us)}"):
        restore.run()


def test_a_file_that_the_first_listing_lacked_is_found(history):
    path, files = history.grow_backup(3)[1].path, history.repository.files
    data = files.pop(path)
    restore = Restore(history)
    files[path] = data

    history.assert_restored(restore.store, restore.run().until_us)


def test_a_restore_ends_if_every_chain_is_pruned_under_it(history):
    history.grow_backup(2)
    restore = Restore(history)
    before_each_read(history, lambda path: "-0000000001-" in path and replace_chain(history))

    with pytest.raises(UnusableBackupError, match="longer --keep"):
        restore.run()


def unreadable_files(history, names):
    history.repository.unreadable |= {name.path for name in names}


def unreadable_folder(history, names):
    history.repository.unreadable.add(folder_of(names[0]))


def server_errors(history, names):
    def fail(path):
        if path.startswith(folder_of(names[0])):
            raise RepositoryError(f"cannot read {path}: 500 InternalError")

    before_each_read(history, fail)


FAULTS = (unreadable_files, unreadable_folder, server_errors)


@pytest.mark.parametrize("fault", FAULTS)
def test_an_old_chain_that_cannot_be_read_does_not_block_the_newest(history, fault):
    fault(history, history.grow_backup(2))
    history.grow_backup(2)
    restore = Restore(history)

    restore.run()

    history.assert_restored(restore.store, history.now_us)


@pytest.mark.parametrize("fault", FAULTS)
def test_an_older_chain_stands_in_for_an_unreadable_one_only_for_its_own_times(history, fault):
    older_us, names = history.grow_backup(2)[-1].time_us, history.grow_backup(2)
    fault(history, names)
    with pytest.raises(UsageError, match=r"cannot be read.*--undo-protections"):
        Restore(history).run(older_us)
    restore = Restore(history, undo_protections=True)

    with pytest.raises((UnusableBackupError, RepositoryError), match=names[0].chain):
        restore.run()
    restore.run(older_us)

    history.assert_restored(restore.store, older_us)
    assert "more users may have been revoked" in restore.warnings[-1]


def test_the_advice_names_no_time_of_an_archived_chain(history):
    oldest, archived, newest = (history.grow_backup(2) for _ in range(3))
    unreadable_files(history, [*archived, newest[0]])

    with pytest.raises(UnusableBackupError, match=f"can be restored is {shown_time(oldest[-1].time_us)}"):
        Restore(history).run()


@pytest.mark.parametrize("folder", ["#recycle/", "photos/", "b" * 32 + "/"])
def test_an_unreadable_folder_matters_only_if_it_may_be_the_cluster_that_is_meant(history, folder):
    history.grow_backup(1)
    history.repository.unreadable.add(folder)

    assert Restore(history, cluster_id=history.cluster_id).run().until_us == history.now_us
    with pytest.raises(UsageError, match="cannot be listed") if folder.startswith("b") else nullcontext():
        Restore(history).run()
