"""The backup of a restored cluster never deletes in its ancestor's folder, and fails if that keeps deleted data."""

import pytest

from rewind.backup.ancestors import DeletedDataKeptError

DAY_US = 86_400 * 1_000_000
POLICY = {"full_every_us": 2 * DAY_US, "keep_us": 2 * DAY_US}
OLD = "c" * 32


@pytest.fixture
def restored(model):
    model.run()
    model.replace_cluster(is_restored=True)
    model.logs.append(count=5)
    model.run(**POLICY)
    return model


def old_files(model):
    return {path: data for path, data in model.repository.files.items() if path.startswith(OLD)}


def failing_days(model, days, deleting=(), policy=POLICY):
    """Back up daily, and return the days on which the run has failed after reporting its recovery point."""
    failed = []
    for day in range(days):
        if day in deleting:
            model.logs.compact(1, 2, 3)
        reported = len(model.reported)
        try:
            model.run(**policy)
        except DeletedDataKeptError as error:
            failed += [day] if f"{OLD}/" in str(error) else []
        assert len(model.reported) > reported
        model.advance(DAY_US)
    return failed


def test_without_deletions_or_without_keep_the_runs_go_on(restored):
    assert failing_days(restored, 8) == []
    assert failing_days(restored, 8, {0}, {"full_every_us": DAY_US}) == []


@pytest.mark.parametrize(("deleting", "first_failure"), [({1}, 5), (range(12), 6), ({5}, 9)], ids=str)
def test_runs_fail_once_a_deletion_is_older_than_promised_and_until_the_folder_is_moved(
    restored, deleting, first_failure
):
    before = old_files(restored)

    assert failing_days(restored, 12, deleting) == list(range(first_failure, 12))
    assert old_files(restored) == before

    for path in before:
        del restored.repository.files[path]
    assert failing_days(restored, 1) == []


def test_runs_fail_in_time_while_the_cluster_s_timestamps_are_ahead(restored):
    restored.logs.ahead_us = [365 * DAY_US] * 3

    assert failing_days(restored, 12, {1})[-4:] == [8, 9, 10, 11]


def test_the_folder_of_an_unrelated_cluster_is_not_named(model):
    model.run()
    model.replace_cluster()
    model.logs.append(count=5)

    assert failing_days(model, 8, {0}) == []


def test_a_deletion_that_had_left_the_ancestors_chains_does_not_count(model):
    model.logs.ahead_us = [20 * DAY_US] * 3  # The ancestor still runs, and starts its only chain after the deletion.
    model.run()
    model.replace_cluster(is_restored=True)
    model.logs.append(count=5)

    assert failing_days(model, 8, {0}) == []
