"""`SteadyRaft`: the short forms of `step`, `take` and `persisted`, and all that makes a replica refuse them."""

import pytest
from msgspec.structs import replace

from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.raft.deferred_followers import REPLY_TIMEOUT_US
from rewind_cluster.raft.messages import AppendReply, Envelope, Heartbeat, HeartbeatReply, ReplicaId, Vote, pack_inline
from rewind_cluster.raft.options import RaftOptions


@pytest.fixture
def group(make_group):
    """Return a group of three, led by 1, which needs 2 and defers 3."""
    group = make_group(3)
    group.elect(1)
    for replica in (2, 3):
        group.raft(replica).listen(group.now_us, group.now_us)
    group.advance(RaftOptions().heartbeat_ms)
    group.propose(1)
    group.settle()
    return group


def step(group, sender, to, message):
    raft = group.raft(to)
    raft.step(Envelope(raft.partition, ReplicaId(sender), ReplicaId(to), message), group.now_us)


def next_append(group):
    """Propose an entry, and return the message that takes it to replica 2."""
    group.propose(1)
    ((_, message),), _, _, _ = group.raft(1).take_steady(group.now_us)
    return message


def test_a_leader_sends_its_entry_before_the_sync_and_to_the_needed_follower_only(group):
    entry = group.propose(1)

    streamed, early, entries, _ = group.raft(1).take_steady(group.now_us)

    assert [(progress.replica, message.entries) for progress, message in streamed] == [(2, [entry.data])]
    assert (early, entries) == ([], [entry])


def test_a_paused_voter_gets_a_read_round_at_once(group):
    leader = group.raft(1)
    step(group, 3, 1, HeartbeatReply(1, 0, True))
    step(group, 3, 1, AppendReply(1, leader.progress(3).match, False, 0, 0, True))
    leader.take()
    number = leader.read()

    streamed, _, _, _ = leader.take_steady(group.now_us)

    assert leader.progress(3).paused
    assert [(progress.replica, message.round) for progress, message in streamed] == [(2, number), (3, number)]


def test_a_follower_takes_entries_that_continue_its_log_and_counts_them_after_the_sync(group):
    follower, append = group.raft(2), next_append(group)

    entries, reply = follower.step_append(1, append, group.now_us)

    assert [entry.data for entry in entries] == append.entries
    assert reply == AppendReply(1, entries[0].index, False, 0, 0, False)
    assert follower.log.persisted == reply.index - 1
    assert follower.persisted_steady(reply.term, reply.index)
    assert follower.log.persisted == reply.index


def test_a_steady_append_restarts_the_election_timer(group):
    follower = group.raft(2)
    deadline_us = follower.deadline_us

    assert follower.step_append(1, next_append(group), deadline_us - 1)

    assert follower.deadline_us > deadline_us


def test_a_reply_that_needs_no_message_leaves_a_requested_round_due(group):
    leader, reply = group.raft(1), HeartbeatReply(1, 1, False)
    leader.step_leader(2, reply, group.now_us)
    assert not leader.has_output
    leader.read()

    leader.step_leader(2, reply, group.now_us)

    assert leader.has_output


def test_an_entry_is_committed_only_once_the_leader_has_it_on_disk_too(group):
    leader = group.raft(1)
    index = next_append(group).prev_index + 1

    step(group, 2, 1, AppendReply(1, index, False, 0, 0, False))

    assert leader.commit == index - 1


def test_the_time_for_a_reply_counts_from_the_entry_and_not_from_the_last_message(group):
    group.now_us += 5 * REPLY_TIMEOUT_US

    next_append(group)

    assert group.raft(1).deadline_us == group.now_us + REPLY_TIMEOUT_US


def test_a_newer_term_in_the_same_turn_drops_the_acknowledgement_and_is_written(group):
    follower = group.raft(2)
    _, reply = follower.step_append(1, next_append(group), group.now_us)

    step(group, 3, 2, Heartbeat(2, 0, 0))

    assert not follower.persisted_steady(reply.term, reply.index)
    assert follower.take().hard_state.term == 2


def test_a_follower_is_not_steady_until_its_new_term_is_taken(group):
    follower, heartbeat = group.raft(2), Heartbeat(2, 0, 1)
    step(group, 3, 2, heartbeat)

    assert follower.step_heartbeat(3, heartbeat, group.now_us) is None

    follower.take()
    assert follower.step_heartbeat(3, heartbeat, group.now_us) == HeartbeatReply(2, 1, False)


def test_a_leader_that_owes_a_reply_to_a_vote_is_not_steady(group):
    step(group, 3, 1, Vote(2, 99, 1, True, False))

    assert group.raft(1).take_steady(group.now_us) is None


def test_a_change_of_membership_is_not_steady_at_the_leader_nor_at_a_follower(group):
    leader = group.raft(1)
    leader.propose_membership(leader.membership.add_learner(ReplicaId(4), "node-4"))

    assert leader.take_steady(group.now_us) is None

    ((*_, append),), _ = pack_inline(envelope for envelope in leader.take().early if envelope.to == 2)
    assert group.raft(2).step_append(1, append, group.now_us) is None


def test_the_general_step_completes_an_append_whose_first_entry_alone_is_steady(group):
    leader, follower = group.raft(1), group.raft(2)
    entries = [group.propose(1), leader.propose_noop()]
    (envelope,) = (each for each in leader.take().early if each.to == 2)
    ((*_, append),), _ = pack_inline([envelope])

    assert follower.step_append(1, append, group.now_us) is None

    assert follower.has_output
    follower.step(envelope, group.now_us)
    output = follower.take()
    assert [entry.data for entry in output.entries] == [entry.data for entry in entries]
    assert [each.message for each in output.late] == [AppendReply(1, entries[-1].index, False, 0, 0, False)]


def test_a_follower_that_has_lost_acknowledged_entries_is_not_steady(group):
    assert group.raft(2).step_heartbeat(1, Heartbeat(1, 99, 0), group.now_us) is None


def test_a_sole_voter_is_never_steady_because_its_own_sync_commits(make_group):
    group = make_group(1)
    group.elect(1)
    group.propose(1)

    assert group.raft(1).take_steady(group.now_us) is None


@pytest.mark.parametrize(
    "obstacle", ["sender", "term", "gap", "damaged entry", "entry's term", "compacted entry", "full disk", "quarantine"]
)
def test_a_follower_leaves_any_other_append_to_the_general_step(group, obstacle):
    follower, append = group.raft(2), next_append(group)
    last_index, entry = follower.log.last_index, Entry.decode(append.entries[0])
    follower.storage_full = obstacle == "full disk"
    if obstacle == "quarantine":
        follower.quarantine()
        step(group, 1, 2, Heartbeat(1, 0, 0))
        follower.take()
    of_term_2 = Entry.build(RECORDS, 2, entry.index, entry.timestamp, entry.previous_digest)
    changes = {
        "term": {"term": 2},
        "gap": {"prev_index": last_index + 1},
        "damaged entry": {"entries": [entry.data[:-1]]},
        "entry's term": {"entries": [of_term_2.data]},
        "compacted entry": {"entries": [entry.as_gap(entry.index, entry.previous_digest, entry.index + 1).data]},
    }

    sender, append = 3 if obstacle == "sender" else 1, replace(append, **changes.get(obstacle, {}))
    assert follower.step_append(sender, append, group.now_us) is None

    assert (follower.log.last_index, follower.take().late) == (last_index, [])


@pytest.mark.parametrize("term", [0, 2])
def test_a_leader_leaves_a_reply_of_another_term_to_the_general_step(group, term):
    leader = group.raft(1)
    index = next_append(group).prev_index + 1
    leader.log.mark_persisted(index)

    assert leader.step_leader(2, AppendReply(term, index, False, 0, 0, False), group.now_us) is None

    assert leader.commit == index - 1


def test_a_new_leader_commits_no_entry_of_an_older_term_by_counting(group):
    old = group.propose(1).index
    group.lost = lambda envelope: type(envelope.message) is AppendReply
    group.settle()
    group.crash(1)
    group.depose(3)
    leader = group.elect(2)

    assert leader.step_leader(3, AppendReply(leader.term, old, False, 0, 0, False), group.now_us) == []

    assert leader.commit == old - 1


def test_a_reply_confirms_only_the_round_that_it_answers_in_this_term(group):
    leader = group.raft(1)
    for _ in range(2):
        number = leader.read()
        leader.take_steady(group.now_us)

    assert leader.step_leader(2, HeartbeatReply(0, number, False), group.now_us) is None
    for answered in (number - 1, number):
        assert leader.step_leader(2, HeartbeatReply(1, answered, False), group.now_us) == [(answered, leader.commit)]


def test_a_reply_commits_nothing_before_the_leaders_sync(group):
    leader = group.raft(1)
    index = next_append(group).prev_index + 1

    assert leader.step_leader(2, AppendReply(1, index, False, 0, 0, False), group.now_us) == []

    assert leader.commit == index - 1


def test_the_only_streaming_follower_among_five_voters_is_no_majority(make_group):
    group = make_group(5)
    leader = group.elect(1)
    for replica in (2, 3, 4, 5):
        group.raft(replica).listen(group.now_us, group.now_us)
    group.advance(RaftOptions().heartbeat_ms)
    group.propose(1)
    group.settle()
    for replica in (3, 4, 5):
        step(group, replica, 1, AppendReply(1, leader.progress(replica).match, False, 0, 0, True))
    leader.take()
    index = next_append(group).prev_index + 1
    leader.log.mark_persisted(index)

    assert leader.step_leader(2, AppendReply(1, index, False, 0, 0, False), group.now_us) == []

    assert leader.commit == index - 1


def test_a_follower_commits_no_further_than_its_log(group):
    follower = group.raft(2)

    _, reply = follower.step_append(1, replace(next_append(group), commit=99), group.now_us)

    assert follower.commit == reply.index


def test_a_follower_leaves_an_entry_of_another_history_to_the_general_step(group):
    log = group.raft(1).log
    log.last_digest = log.entry(1).digest

    assert group.raft(2).step_append(1, next_append(group), group.now_us) is None


def test_a_new_leader_confirms_no_round_before_its_first_commit(group):
    group.lost = lambda envelope: type(envelope.message) is AppendReply
    group.crash(1)
    group.depose(3)
    leader = group.elect(2)
    number = leader.read()
    leader.take()
    step(group, 3, 2, HeartbeatReply(leader.term, 0, False))

    assert leader.step_leader(3, HeartbeatReply(leader.term, number, False), group.now_us) == []
