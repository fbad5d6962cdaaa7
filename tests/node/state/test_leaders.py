"""The known leaders, and which of their changes are worth a log line."""

from types import SimpleNamespace

from rewind_node.state.leaders import Leaders


def test_a_leader_that_is_lost_and_found_again_and_again_counts_as_flapping_until_the_next_term():
    leaders = Leaders()

    def is_flapping(term, leader):
        replica = SimpleNamespace(partition=1, raft=SimpleNamespace(term=term, leader=leader))
        return leaders.record(replica, lambda _, each: f"n{each}").is_flapping

    assert [is_flapping(1, leader) for leader in (0, 2, 0, 2, 0, 2)] == [False] * 4 + [True] * 2
    assert [is_flapping(2, leader) for leader in (0, 3)] == [False] * 2
