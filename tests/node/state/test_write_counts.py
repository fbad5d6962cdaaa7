"""The history of a node's write counts says which witnessed counts its directory has."""

from rewind_cluster.protocol.peer_messages import WriteCount
from rewind_node.state.write_counts import INCARNATIONS_MAX, History


def history_of(*incarnations):
    history = History()
    for second, incarnation in enumerate(incarnations, 1):
        history = history.advanced(incarnation, second * 1_000_000)
    return history


def test_a_history_has_its_own_counts_but_not_those_of_a_lost_future():
    history = history_of(7, 7, 8, 8, 8)

    assert all(
        history.contains(WriteCount(incarnation, count)) for incarnation, count in ((0, 0), (7, 1), (7, 2), (8, 5))
    )
    assert not any(history.contains(WriteCount(incarnation, count)) for incarnation, count in ((7, 3), (8, 6), (9, 1)))


def test_the_counts_of_runs_that_are_no_longer_stored_are_accepted():
    history = history_of(*range(1, INCARNATIONS_MAX + 3))

    assert len(history.incarnations) == INCARNATIONS_MAX
    assert history.contains(WriteCount(2, 2))
    assert not history.contains(WriteCount(2, 3))


def test_the_time_of_a_snapshot_is_that_of_the_last_count_before_the_lost_one():
    history = history_of(7, 7, 8, 9, 9)

    assert history.time_before(WriteCount(8, 4, 3_500_000)) == 3_000_000
    assert History().time_before(WriteCount(8, 4, 3_500_000)) == 0
