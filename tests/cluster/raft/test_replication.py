"""Replication and commitment: Raft paper, sections 5.3, 5.4.2 and figure 8; Ongaro's thesis, section 10.2.2."""

from typing import Any

import pytest

from rewind_cluster.entry import EntryKind
from rewind_cluster.errors import NotLeaderError
from rewind_cluster.raft.messages import Append, AppendReply, ReplicaId
from rewind_cluster.raft.options import RaftOptions
from rewind_cluster.raft.progress import ProgressState

HEARTBEAT_MS = RaftOptions().heartbeat_ms


def test_an_entry_is_committed_everywhere_without_waiting_for_a_heartbeat(make_group: Any) -> None:
    """Paper, 5.3; the commit advance is sent at once."""
    group = make_group(3, 1)
    group.elect(1)

    entry = group.propose(1, b"event")
    group.settle()

    assert {node.raft.commit for node in group.nodes.values()} == {entry.index}
    assert {tuple(node.bodies()) for node in group.nodes.values()} == {(b"event",)}


def test_followers_that_do_not_listen_learn_of_a_commit_with_the_next_entry_or_heartbeat(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    for replica in (2, 3):
        group.raft(replica).listen(group.now_us, group.now_us)
    group.advance(HEARTBEAT_MS)  # its answers tell the leader

    first = group.propose(1)
    group.settle()
    after_first = [group.raft(replica).commit for replica in (2, 3)]
    second = group.propose(1)
    group.settle()
    after_second = group.raft(2).commit
    group.advance(HEARTBEAT_MS)

    assert after_first == [first.index - 1] * 2
    assert after_second == first.index
    assert [group.raft(replica).commit for replica in (1, 2, 3)] == [second.index] * 3


def test_a_follower_gets_commits_at_once_for_as_long_as_it_listens(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    for replica in (2, 3):
        group.raft(replica).listen(group.now_us, group.now_us)
    group.advance(HEARTBEAT_MS)
    first = group.propose(1)
    group.settle()

    group.raft(2).listen(group.now_us + 3 * HEARTBEAT_MS * 1000, group.now_us)
    group.settle()
    told_when_it_asked = [group.raft(replica).commit for replica in (2, 3)]
    second = group.propose(1)
    group.settle()
    told_while_it_listens = group.raft(2).commit
    group.advance(4 * HEARTBEAT_MS)
    third = group.propose(1)
    group.settle()

    assert told_when_it_asked == [first.index, first.index - 1]
    assert told_while_it_listens == second.index
    assert [group.raft(replica).commit for replica in (1, 2, 3)] == [third.index, second.index, second.index]


def test_a_follower_that_begins_to_listen_is_answered_though_there_is_no_news(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    follower = group.raft(2)
    follower.listen(group.now_us, group.now_us)
    group.advance(HEARTBEAT_MS)

    follower.listen(group.now_us + 1000, group.now_us)
    asked = follower.awaits_commit_index
    group.settle()

    assert (asked, follower.awaits_commit_index) == (True, False)


def test_a_new_leader_first_commits_an_empty_entry_right_after_the_last_timestamp(make_group: Any) -> None:
    """Thesis, 6.4 and 3.6.2: only an entry of its own term tells a leader what is committed."""
    group = make_group(3)
    group.elect(1)
    group.propose(1)
    group.settle()

    group.depose(1)
    group.advance(1000)
    group.elect(2)

    last = group[2].entries()[-1]
    assert (last.kind, last.term, last.context) == (EntryKind.NOOP, 2, 0)
    assert last.timestamp == group[2].entries()[-2].last_timestamp + 1


def test_followers_and_learners_that_are_no_majority_commit_nothing(make_group: Any) -> None:
    group = make_group(3, 2)
    group.elect(1)
    commit = group.raft(1).commit
    group.crash(2)
    group.crash(3)

    group.propose(1)
    group.settle()

    assert group.raft(4).log.last_index == group.raft(1).log.last_index
    assert group.raft(1).commit == commit


def test_only_the_leader_takes_proposals(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)

    with pytest.raises(NotLeaderError):
        group.propose(2)


def test_a_deposed_leader_truncates_its_unacknowledged_tail(make_group: Any) -> None:
    """Paper, 5.3 and figure 7."""
    group = make_group(3)
    group.elect(1)
    group.isolate(1)
    group.propose(1, b"lost")
    group.settle()
    group.advance(4000)
    leader = group.leaders()[0]
    group.propose(leader, b"kept")
    group.settle()

    group.heal()
    group.advance(1000)

    assert {tuple(node.bodies()) for node in group.nodes.values()} == {(b"kept",)}
    assert group[1].disk.log == group[leader].disk.log


def test_a_follower_hints_at_its_last_entry_of_a_term_that_may_match(make_group: Any) -> None:
    """Its own entries of higher terms cannot match, so that the leader need not ask for each of them."""
    group = make_group(3)
    group.elect(1)
    tail = [group.replacement(5, b"5")]
    for index in range(3, 42):
        tail.append(
            type(tail[0]).build(
                EntryKind.NOOP, term=5, index=index, timestamp=99 + index, previous_digest=tail[-1].digest
            )
        )
    group.put(3, 2, Append(5, 1, 1, 1, tuple(tail)))
    group.settle()
    group.take_sent()

    group.put(1, 2, Append(6, 41, 3, 1, ()))
    group.settle()

    assert AppendReply(6, 41, True, 1, 1, False) in group.messages(AppendReply, sender=2)


def test_a_follower_is_sent_no_more_bytes_ahead_than_the_window_has(make_group: Any) -> None:
    options = RaftOptions(append_bytes_max=1, inflight_bytes_max=2500)
    group = make_group(3, options=options)
    group.elect(1)
    group[3].holds_disk = True
    group.take_sent()

    for _ in range(10):
        group.propose(1, bytes(1000))
    group.settle()

    assert len(group.messages(Append, to=3)) == 3


def test_the_entries_of_a_turn_travel_in_one_message_per_follower(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group.take_sent()

    for _ in range(50):
        group.propose(1)
    group[1].turn()

    appends = [envelope for envelope in group.take_sent() if isinstance(envelope.message, Append)]
    assert {envelope.to: len(envelope.message.entries) for envelope in appends} == {2: 50, 3: 50}
    assert appends[0].message is appends[1].message


def test_after_a_refusal_a_follower_is_probed_one_message_at_a_time(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group.crash(3)
    for _ in range(5):
        group.propose(1)
        group.settle()
    progress = group.raft(1).progress(3)
    assert progress.state is ProgressState.REPLICATE

    group.put(3, 1, AppendReply(1, 6, True, 1, 1, False))
    group.settle()
    group.propose(1)
    group.take_sent()
    group.settle()

    assert progress.state is ProgressState.PROBE
    assert group.messages(Append, to=3) == []


def test_a_follower_catches_up_from_disk(make_group: Any) -> None:
    group = make_group(3, cache_bytes_max=500, options=RaftOptions(append_bytes_max=400, probe_bytes_max=1))
    group.elect(1)
    group.crash(3)
    for number in range(60):
        group.propose(1, b"%d" % number)
        group.settle()
    assert group.raft(1).log.first_cached > 50
    reads_per_turn: list[int] = []
    send = group.send

    def count(batch: list[Any]) -> None:
        old = [one for one in batch if isinstance(one.message, Append) and one.message.prev_index < 50]
        reads_per_turn.append(len(old))
        send(batch)

    group.send = count
    group.restart(3)
    group.advance(2000)

    assert group[3].disk.log == group[1].disk.log
    assert max(reads_per_turn) == 1  # A turn is not held up by more than one read.


def test_a_new_learner_is_sent_smaller_appends_than_a_voter_that_catches_up(make_group: Any) -> None:
    options = RaftOptions(append_bytes_max=4000, catch_up_bytes_max=1000, probe_bytes_max=1)
    group = make_group(3, cache_bytes_max=500, options=options)
    group.elect(1)
    group.crash(3)
    for _ in range(60):
        group.propose(1, bytes(300))
        group.settle()
    group.join(4)
    group.raft(1).propose_membership(group.raft(1).membership.add_learner(ReplicaId(4), "n4"))
    group.take_sent()

    group.restart(3)
    group.advance(3000)

    sizes = {3: 0, 4: 0}
    for envelope in group.take_sent():
        if isinstance(envelope.message, Append) and envelope.message.prev_index < 50:  # else from memory
            size = sum(len(entry.data) for entry in envelope.message.entries)
            sizes[envelope.to] = max(sizes.get(envelope.to, 0), size)
    assert group[4].disk.log == group[1].disk.log
    assert 0 < sizes[4] < 2000 < sizes[3]
