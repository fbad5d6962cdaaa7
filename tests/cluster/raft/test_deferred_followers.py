"""Followers that are not needed for a majority: what they get later, and who is needed."""

from typing import Any

import pytest

from rewind_cluster.raft.deferred_followers import HELD_BYTES_MAX, REPLY_TIMEOUT_US
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.messages import APPEND_ENTRIES_MAX, Append, Heartbeat
from rewind_cluster.raft.options import RaftOptions

HEARTBEAT_MS = RaftOptions().heartbeat_ms
REPLY_TIMEOUT_MS = REPLY_TIMEOUT_US // 1000


@pytest.fixture
def group(make_group: Any) -> Any:
    """Return a group of three whose followers nobody reads, led by 1, which needs 2 and defers 3."""
    return unread(make_group(3))


def unread(group: Any) -> Any:
    group.elect(1)
    for replica in list(group.nodes)[1:]:
        group.raft(replica).listen(group.now_us, group.now_us)
    group.advance(HEARTBEAT_MS)
    append(group)
    group.take_sent()
    return group


def append(group: Any) -> int:
    """Propose an entry, let everything happen that needs no time, and return the entry's index."""
    index: int = group.propose(1).index
    group.settle()
    return index


def holders(group: Any, index: int) -> list[int]:
    return [replica for replica, node in group.nodes.items() if node.raft.log.last_index >= index]


def test_who_is_not_needed_gets_entries_with_the_next_heartbeat_and_many_at_once(group: Any) -> None:
    indexes = [append(group) for _ in range(3)]

    assert group.raft(1).commit == indexes[-1]
    assert holders(group, indexes[0]) == [1, 2]
    group.take_sent()
    group.advance(HEARTBEAT_MS)
    assert [len(message.entries) for message in group.messages(Append, to=3)] == [3]
    assert holders(group, indexes[-1]) == [1, 2, 3]


def test_a_follower_that_fails_while_it_is_needed_delays_one_entry_and_no_more(group: Any) -> None:
    group.isolate(2)

    delayed = append(group)
    assert group.raft(1).commit == delayed - 1
    group.advance(REPLY_TIMEOUT_MS)
    assert group.raft(1).commit == delayed

    assert append(group) == group.raft(1).commit


def test_a_needed_follower_whose_connection_drops_delays_nothing(group: Any) -> None:
    group[2].holds_disk = True
    in_flight = append(group)
    group.crash(2, noticed=True)
    group.settle()

    assert group.raft(1).commit == in_flight
    assert append(group) == group.raft(1).commit


def test_who_answers_first_after_a_heartbeat_is_needed_from_then_on(group: Any) -> None:
    group.advance(HEARTBEAT_MS)
    group[2].holds_disk = True
    append(group)
    group[2].holds_disk = False
    group.settle()

    assert holders(group, append(group)) == [1, 3]


def test_a_deferred_follower_that_begins_to_listen_gets_everything_at_once(group: Any) -> None:
    append(group)

    group.raft(3).listen(group.now_us + HEARTBEAT_MS * 1000, group.now_us)
    group.settle()

    assert group.raft(3).commit == group.raft(1).commit
    assert holders(group, append(group)) == [1, 2, 3]


def test_a_read_asks_only_the_needed_follower_and_leaves_the_reserve_as_it_is(group: Any) -> None:
    number = group.raft(1).read()
    group.settle()
    group.advance(2 * REPLY_TIMEOUT_MS)

    assert group[1].reads == [(number, group.raft(1).commit)]
    assert [each.to for each in group.take_sent() if isinstance(each.message, Heartbeat)] == [2]
    assert holders(group, append(group)) == [1, 2]


def test_a_needed_follower_that_is_silent_delays_a_read_by_the_timeout_of_the_deferral(group: Any) -> None:
    group.isolate(2)

    number = group.raft(1).read()
    group.settle()
    assert group[1].reads == []
    group.advance(REPLY_TIMEOUT_MS)

    assert group[1].reads == [(number, group.raft(1).commit)]


def test_later_reads_do_not_put_off_the_timeout_of_an_earlier_one(group: Any) -> None:
    group.isolate(2)

    for _ in range(2):
        number = group.raft(1).read()
        group.settle()
        group.advance(REPLY_TIMEOUT_MS // 2)

    assert group[1].reads == [(number, group.raft(1).commit)]


def test_a_read_asks_the_reserve_at_once_when_the_needed_followers_connection_drops(group: Any) -> None:
    group.isolate(2)
    number = group.raft(1).read()
    group.settle()

    group.raft(1).peer_dropped(2, group.now_us)
    group.settle()

    assert group[1].reads == [(number, group.raft(1).commit)]


def test_a_read_round_in_flight_does_not_give_a_new_listener_a_stale_commit_index(group: Any) -> None:
    """Its heartbeat names what the follower is known to have, which a deferred follower would take for all."""
    acknowledged = append(group)
    group.raft(1).read()
    group[1].turn()

    group.raft(3).listen(group.now_us + HEARTBEAT_MS * 1000, group.now_us)
    group[3].turn()
    while group.raft(3).awaits_commit_index:
        envelope = group.wire.popleft()
        group.deliver(envelope)
        group[envelope.to].turn()

    assert group.raft(3).commit == acknowledged


def test_a_follower_that_catches_up_from_its_leaders_disk_is_not_held_up(make_group: Any) -> None:
    group = unread(make_group(3, cache_bytes_max=1))
    group.crash(3, noticed=True)
    for _ in range(3 * APPEND_ENTRIES_MAX):
        group.propose(1)
    group.settle()

    group.restart(3)
    group.raft(3).listen(group.now_us, group.now_us)
    group.settle()

    assert group.raft(3).log.last_index == group.raft(1).log.last_index


def test_leadership_goes_to_a_deferred_follower_without_delay(group: Any) -> None:
    append(group)

    assert group.raft(1).transfer(3, group.now_us)
    group.settle()

    assert group.raft(3).role is Role.LEADER


def test_a_leader_of_five_needs_two_followers(make_group: Any) -> None:
    group = unread(make_group(5))

    index = append(group)

    assert group.raft(1).commit == index
    assert holders(group, index) == [1, 2, 3]
    group.advance(HEARTBEAT_MS)
    assert holders(group, index) == [1, 2, 3, 4, 5]


def test_no_more_than_a_few_entries_are_held_back(group: Any) -> None:
    body = bytes(HELD_BYTES_MAX // 4)
    lacks = []
    for _ in range(20):
        group.propose(1, body)
        group.settle()
        lacks.append(group.raft(1).log.last_index - group.raft(3).log.last_index)

    assert 1 < max(lacks) <= HELD_BYTES_MAX // len(body)


def test_a_leader_that_dies_is_followed_by_one_of_those_it_needed(group: Any) -> None:
    index = append(group)

    group.crash(1, noticed=True)
    group.advance(RaftOptions().election_timeout_ms)

    assert group.leaders() == [2]
    assert group.raft(2).log.last_index > index
    assert group.raft(3).commit == group.raft(2).commit
