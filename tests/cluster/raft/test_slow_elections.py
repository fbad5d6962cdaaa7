"""Elections whose votes take longer than an election timeout."""

from collections import deque

import pytest
from consensus.group import Group

from rewind_cluster.raft.election_timer import BACKOFF_MAX, FIRST_ANSWERS_TIMEOUTS_MAX, ElectionTimer
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.messages import Envelope, Vote
from rewind_cluster.raft.options import RaftOptions

TIMEOUT_US = RaftOptions().election_timeout_ms * 1000
STEP_MS = 20


class SlowGroup(Group):
    """A group whose messages take `delay_ms` in each direction."""

    def __init__(self, seed):
        super().__init__(3, seed=seed)
        self.delay_ms = 0
        self._under_way = deque()

    def send(self, envelopes):
        if self.delay_ms:
            self._under_way.extend((self.now_us + self.delay_ms * 1000, each) for each in envelopes)
        else:
            super().send(envelopes)

    def run(self, milliseconds):
        for _ in range(milliseconds // STEP_MS):
            while self._under_way and self._under_way[0][0] <= self.now_us:
                self.wire.append(self._under_way.popleft()[1])
            self.advance(STEP_MS)

    def has_committing_leader(self):
        return any(self.raft(leader).committed_in_term for leader in self.leaders())


@pytest.mark.parametrize("noticed", [True, False])
@pytest.mark.parametrize("delay_ms", [1100, 600, 2000])
def test_two_of_three_elect_a_lasting_leader_over_a_slow_link(delay_ms, noticed):
    group = SlowGroup(seed=delay_ms)
    group.elect(1)
    group.delay_ms = delay_ms

    group.crash(1, noticed=noticed)
    for _ in range(300):
        if not group.has_committing_leader():
            group.run(1000)

    assert group.has_committing_leader()
    term = group.raft(2).term
    group.run(10_000)
    assert group.raft(2).term == term


@pytest.mark.parametrize("seed", range(8))
def test_split_votes_end_although_the_delay_exceeds_the_spread_of_the_timeouts(seed):
    group = SlowGroup(seed)
    group.elect(1)
    group.delay_ms = 2500

    group.crash(1)
    for _ in range(300):
        if not group.leaders():
            group.run(1000)

    assert group.leaders()
    assert group.raft(2).term <= 6


@pytest.mark.parametrize(
    ("elections", "rival", "is_connected", "yields"),
    [(3, 3, True, True), (2, 3, True, False), (3, 1, True, False), (3, 3, False, False)],
)
def test_only_one_of_two_candidates_waits_longer_and_only_once(make_group, elections, rival, is_connected, yields):
    group = make_group(3)
    lose_votes(group)
    raft = group.raft(2)
    for _ in range(elections):
        raft.campaign(group.now_us)
        group.settle()
    if not is_connected:
        raft.peer_dropped(rival, group.now_us)
    vote = Vote(raft.term, raft.log.last_index, raft.log.last_term, False, False)
    began_us, before_us = group.now_us, raft.deadline_us

    for _ in range(2):
        raft.step(Envelope(raft.partition, rival, 2, vote), group.now_us)
        group.now_us += TIMEOUT_US

    assert raft.role is Role.CANDIDATE
    assert raft.deadline_us - began_us == (before_us - began_us) * (2 if yields else 1)


def lose_votes(group):
    group.lost = lambda envelope: type(envelope.message) is Vote and not envelope.message.pre


def test_each_election_gets_twice_the_time_of_the_one_before_up_to_a_limit():
    timer = ElectionTimer(RaftOptions(), min, 0)

    waits_us = [timer.voted(0) or timer.deadline_us for _ in range(5)]

    assert waits_us == [TIMEOUT_US * factor for factor in (1, 2, 4, BACKOFF_MAX, BACKOFF_MAX)]


def test_a_voter_draws_a_new_timeout_for_the_leader_that_it_elects():
    draws = iter([2 * TIMEOUT_US - 1, TIMEOUT_US])
    timer = ElectionTimer(RaftOptions(), lambda *_: next(draws), 0)

    timer.voted(0)
    timer.leader_heard(0)

    assert timer.deadline_us == TIMEOUT_US


@pytest.mark.parametrize("replica", [1, 2], ids=["its leader", "a follower"])
def test_a_successful_election_ends_the_backoff(make_group, replica):
    group = make_group(3)
    lose_votes(group)
    group.advance(30_000)
    group.heal()
    group.elect(1)
    for each in group.nodes:
        group.depose(each)
    lose_votes(group)

    group.raft(replica).campaign(group.now_us)
    group.settle()

    assert group.raft(replica).role is Role.CANDIDATE
    assert group.raft(replica).deadline_us < group.now_us + 2 * TIMEOUT_US


def test_a_candidate_that_was_paused_does_not_lead_for_long_without_a_majority(make_group):
    group = make_group(3)
    group.raft(1).campaign(group.now_us)
    lose_votes(group)
    group.settle()
    group.heal()
    group.put(1, 2, Vote(1, 0, 0, False, False))
    group.now_us += 3600 * 1_000_000
    group.settle()
    assert group.leaders() == [1]

    group.isolate(1)
    group.advance((FIRST_ANSWERS_TIMEOUTS_MAX + 1) * TIMEOUT_US // 1000)

    assert group.raft(1).role is not Role.LEADER
