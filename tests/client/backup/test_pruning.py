"""Pruning: when a chain is deleted, and all the cases in which it must not be."""

import pytest

from rewind.backup.run import INTERIM_INTERVAL_US
from rewind_cluster.backups.errors import BackupError
from rewind_cluster.backups.keys import BackupKey

DAY_US = 86_400 * 1_000_000
YEAR_US = 365 * DAY_US
NEVER = {"full_every_us": 100 * YEAR_US}
OLD_KEY, NEW_KEY = BackupKey.of("ab" * 32), BackupKey.of("cd" * 32)


@pytest.fixture
def two(model):
    """Return a model with two chains, of which the newer has just begun."""
    model.run()
    model.run(full=True)
    return model


def first_file(chain):
    return chain.reachable[0].path


def test_without_keep_nothing_is_deleted(two):
    before = dict(two.repository.files)
    two.advance(YEAR_US)

    two.run()

    assert len(two.chains) == 3
    assert before.items() <= two.repository.files.items()


def test_a_chain_is_deleted_once_the_first_recovery_point_of_a_newer_one_is_old_enough(two):
    old, new = two.chain_names
    two.advance(7 * DAY_US - 1_000_000)
    early = two.run(keep_us=7 * DAY_US).point
    two.advance(1_000_000)

    late = two.run(keep_us=7 * DAY_US).point

    assert (early.pruned, late.pruned, two.chain_names) == ([], [old], [new])


def test_only_the_chains_before_the_newest_old_enough_one_are_deleted(two):
    two.advance(5 * DAY_US)
    two.run(full=True)
    names = two.chain_names
    two.advance(3 * DAY_US)

    assert two.run(keep_us=7 * DAY_US).point.pruned == names[:1]


@pytest.mark.parametrize("ahead_us", [0, -1_000_000])
def test_full_with_keep_0_leaves_one_chain(two, ahead_us):
    names = two.chain_names

    point = two.run(full=True, keep_us=0, ahead_us=ahead_us).point

    assert (point.pruned, two.chain_names) == (names, [point.chain])
    two.assert_restorable(point.until_us)


def test_the_only_chain_is_never_deleted(model):
    model.run()
    model.advance(YEAR_US)

    assert model.run(keep_us=0, **NEVER).point.pruned == []


@pytest.mark.parametrize("wrong", ["machine", "cluster"])
def test_a_clock_that_is_a_year_ahead_deletes_nothing(two, wrong):
    two.logs.ahead_us[1] = YEAR_US * (wrong == "cluster")

    process = two.run(keep_us=DAY_US, ahead_us=YEAR_US * (wrong == "machine"))

    assert (process.point.pruned, len(two.chains)) == ([], 2)
    assert "correct the wrong clock" in process.warnings[0]


def test_chains_are_replaced_and_pruned_in_time_while_the_cluster_s_timestamps_are_ahead(model):
    model.logs.ahead_us[1] = YEAR_US
    policy, chains = {"full_every_us": 2 * DAY_US, "keep_us": 2 * DAY_US}, []
    for _ in range(4):
        model.run(**policy)
        model.verify()
        chains.append(len(model.chains))
        model.advance(DAY_US + 1_000_000)
    first, second = model.chain_names

    assert (chains, model.run(**policy).point.pruned) == ([1, 1, 2, 2], [first])
    assert model.chain_names[0] == second


@pytest.mark.parametrize("verified", ["never", "two days ago", "by a machine a year ahead"])
def test_a_corrupt_newer_chain_is_found_before_anything_is_deleted(two, verified):
    if verified != "never":
        two.verify(ahead_us=YEAR_US * ("ahead" in verified))
    two.advance(2 * DAY_US)
    old, new = two.chains
    two.corrupt(first_file(new))
    reported_us = two.logs.reported_us

    with pytest.raises(BackupError, match=f"{first_file(new)} is corrupt.*nothing is pruned"):
        two.run(keep_us=DAY_US)
    assert two.logs.reported_us == reported_us
    after = two.run(keep_us=DAY_US).point

    assert (after.is_full, after.pruned) == (True, [])
    assert two.chains[0].sizes.keys() == old.sizes.keys()


@pytest.mark.parametrize("fault", ["corrupt", "missing"])
def test_a_damaged_chain_in_the_middle_does_not_replace_the_one_before(two, fault):
    two.advance(2 * DAY_US)
    two.run(full=True)
    names, path = two.chain_names, first_file(two.chains[1])
    two.corrupt(path) if fault == "corrupt" else two.repository.files.pop(path)

    process = two.run(keep_us=DAY_US)

    assert two.chain_names == names
    assert [path in text for text in process.warnings] == [True] * (fault == "corrupt")


def test_damage_that_the_run_has_found_outweighs_a_recent_verification(two):
    two.advance(2 * DAY_US)
    two.run()
    two.verify()
    old, new = two.chains
    two.corrupt(new.head.path, place=-len(two.repository.files[new.head.path]) // 2)
    two.corrupt(first_file(new))

    process = two.run(keep_us=DAY_US)

    assert (process.point.is_full, process.point.pruned) == (True, [])
    assert two.chains[0].sizes == old.sizes


def test_an_unfinished_chain_replaces_nothing(model):
    model.run()
    model.process().start(full=True).run_until(lambda: len(model.chains) == 2)
    before = dict(model.repository.files)
    model.repository.refused = {"write"}

    with pytest.raises(BackupError):
        model.run(keep_us=0)

    assert model.repository.files == before


def test_a_recent_verification_is_not_repeated(two):
    two.verify()
    markers = [file.path for file in two.chains[1].others]

    assert len(two.run(keep_us=0).point.pruned) == 1
    assert [file.path for file in two.chains[0].others] == markers


def test_a_long_verification_is_interrupted_for_increments(two):
    process = two.process(keep_us=0)
    process.progress = lambda progress: two.advance(INTERIM_INTERVAL_US * (progress.action == "verifying"))

    process.start().finish()

    times_us = [point.until_us for point in process.points]
    assert len(set(times_us)) > 2
    assert times_us == sorted(times_us)
    assert len(process.point.pruned) == 1


def test_a_refused_deletion_is_a_warning(two):
    two.repository.refused = {"delete"}

    process = two.run(keep_us=0)

    assert (process.point.pruned, len(two.chains)) == ([], 2)
    assert process.warnings == [f"chain {two.chain_names[0]} is not pruned: memory: cannot delete: access denied"]


def test_a_foreign_file_in_a_chains_folder_is_kept(two):
    path = two.chains[0].folder + "notes.txt"
    two.repository.files[path] = b"keep me"

    first, second = two.run(keep_us=0).point, two.run(keep_us=0).point

    assert (len(first.pruned), second.pruned) == (1, [])
    assert path in two.repository.files


@pytest.mark.parametrize("keys", [[NEW_KEY], [NEW_KEY, OLD_KEY]], ids=["without its secret", "with its secret"])
def test_a_chain_that_was_left_behind_after_a_rollback_is_never_deleted(model, keys):
    model.run(keys=[OLD_KEY])
    before = dict(model.repository.files)
    del model.logs.entries[1][-3:]
    model.run(keys=[NEW_KEY], full=True)  # Without the old secret, this run cannot notice the rollback.

    process = model.run(keys=keys, keep_us=0)

    assert before.items() <= model.repository.files.items()
    assert ("rolled back" if OLD_KEY in keys else "without its secret") in process.warnings[0]


@pytest.mark.parametrize("fault", ["truncated", "overwritten"])
def test_a_marker_does_not_count_once_the_files_that_it_was_left_for_have_changed(two, fault):
    two.verify()
    two.run(full=True)
    names, path = two.chain_names, first_file(two.chains[1])
    data = two.repository.files[path]
    two.repository.files[path] = data[:-1] if fault == "truncated" else bytes(len(data))

    process = two.run(keep_us=two.now_us - two.chains[1].first_point_us)

    assert two.chain_names == names
    assert [path in text for text in process.warnings] == [True]


def test_a_verified_chain_whose_secret_is_lost_replaces_nothing(model):
    model.run(keys=[OLD_KEY])
    model.run(keys=[NEW_KEY, OLD_KEY])
    model.verify(keys=[NEW_KEY, OLD_KEY])
    names, first_us = model.chain_names, model.chains[1].first_point_us

    process = model.run(keys=[OLD_KEY], full=True, keep_us=model.now_us - first_us)

    assert model.chain_names[:2] == names
    assert any("nothing is pruned" in text and NEW_KEY.id in text for text in process.warnings)


def test_chains_whose_secret_is_missing_do_not_justify_the_pruning_of_each_other(model):
    model.run(keys=[OLD_KEY])
    model.run(keys=[OLD_KEY], full=True)
    model.corrupt(first_file(model.chains[1]))
    before = dict(model.repository.files)
    del model.logs.entries[1][-6:]

    model.run(keys=[NEW_KEY], full=True, keep_us=0)

    assert before.items() <= model.repository.files.items()


def test_chains_with_a_dropped_secret_are_all_pruned_if_runs_have_compared_each_with_the_next(model):
    model.run(keys=[OLD_KEY])
    model.run(keys=[OLD_KEY], full=True)
    names = model.chain_names
    model.run(keys=[NEW_KEY, OLD_KEY])

    assert model.run(keys=[NEW_KEY], keep_us=0).point.pruned == names
