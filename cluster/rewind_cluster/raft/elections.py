"""Leader election: a replica's term, role and vote.

These rules are from Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014, and from
Ongaro's thesis of the same year:

- A replica votes at most once per term, and persists the vote before sending it. A candidate's own vote counts only
  once it is durable (paper, 5.2).
- No replica votes for a candidate whose log is behind its own (5.4.1).
- A follower with a live leader refuses votes, and candidates hold a pre-vote before they raise the term (thesis, 9.6),
  so that a replica that cannot hear the leader does not disrupt it.
- A message with a lower term is answered with our term, so that no replica stays stuck at a term above the leader's.
- A replica may vote for, and follow, a replica that it does not know, because a membership takes effect when it is
  appended and this log may lack the newest (4.1). Replies from non-members are ignored.

`send_late` queues a message that leaves only after this iteration's fsync; see `outbox`. A *quarantined* replica has
found corruption in its log, and takes no part in elections until it is repaired.
"""

from enum import Enum
from typing import TYPE_CHECKING

from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.errors import NotLeaderError
from rewind_cluster.raft.acceptance import append_entries
from rewind_cluster.raft.election_timer import ElectionTimer, Pick
from rewind_cluster.raft.leadership import Leadership
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import Membership, MembershipHistory
from rewind_cluster.raft.messages import NOBODY, AppendReply, ReplicaId, TimeoutNow, Vote, VoteReply
from rewind_cluster.raft.options import RaftOptions
from rewind_cluster.raft.outbox import HardState, Outbox
from rewind_cluster.raft.quorum import VoteResult, count_votes

if TYPE_CHECKING:
    from rewind_cluster.raft.deferred_followers import FastestNodes


class Role(Enum):
    """A replica's Raft role. The membership decides whether it is a voter or a learner."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


FOLLOWER = Role.FOLLOWER  # Looking up an enum member is too slow for the hot path.


class Elector:
    """One replica's election logic. Its subclass `Raft` adds log replication, and is the class that drivers use."""

    def __init__(
        self,
        *,
        partition: int,
        replica: ReplicaId,
        log: RaftLog,
        hard_state: HardState,
        commit: int,
        history: MembershipHistory,
        options: RaftOptions,
        pick: Pick,
        now_us: int,
    ) -> None:
        self.partition = partition
        self.replica = replica
        self.log = log
        self.role = Role.FOLLOWER
        self.leader = NOBODY
        self.led_term = 0  # The current term while this replica is the leader, otherwise 0.
        self.term = hard_state.term
        self.vote = hard_state.vote
        self.commit = commit
        self.quarantined = False  # True from finding corruption until the log is repaired.
        self.storage_full = False
        self.fastest_nodes: FastestNodes = {}  # The driver gives all replicas of a node the same dictionary.
        self.memberships = history
        self._options = options
        self._now_us = now_us
        self._timer = ElectionTimer(options, pick, now_us)
        self._outbox = Outbox(partition, replica)
        self._leadership: Leadership | None = None
        self._votes: dict[ReplicaId, bool] = {}
        self._disconnected: set[ReplicaId] = set()
        self.has_output = False  # While this is False, `Raft.take` has nothing to return.
        if history.newest.voters == (replica,):
            self._timer.deadline_us = now_us  # A sole voter has nobody to wait for.

    def campaign(self, now_us: int) -> None:
        """Start a pre-vote now."""
        if self._leadership is None:
            self._enter(now_us)
            self._pre_campaign()

    def quarantine(self) -> None:
        """Stop voting and acknowledging, and drop this iteration's messages. A leader steps down."""
        self.has_output = True
        self.quarantined = True
        self._become_follower(self.term)
        self._outbox.drain()  # The queued messages are discarded.

    def release(self) -> None:
        """End the quarantine: the log has been repaired and nothing that was acknowledged is missing."""
        self.quarantined = False
        self._timer.rearm(self._now_us)

    @property
    def membership(self) -> Membership:
        """The newest membership in the log, committed or not."""
        return self.memberships.newest

    @property
    def membership_index(self) -> int:
        """The index of the newest membership's entry."""
        return self.memberships.newest_index

    @property
    def previous_membership(self) -> Membership | None:
        """The membership to return to if the newest one is truncated."""
        return self.memberships.previous

    @property
    def previous_index(self) -> int:
        """The index of the previous membership's entry."""
        return self.memberships.previous_index

    def _on_vote(self, sender: ReplicaId, vote: Vote) -> None:
        """Answer a vote request. A pre-vote changes no state. A leadership transfer overrides a live leader."""
        if self.quarantined:
            return
        if vote.term < self.term or (not vote.transfer and self._leader_is_live()):
            self._outbox.send_late(sender, VoteReply(self.term, False, vote.pre))
            return
        free = self.vote == sender or (self.vote == NOBODY and self.leader == NOBODY)
        if vote.term > self.term:
            free = True
            if not vote.pre:
                self._become_follower(vote.term)
        granted = free and (vote.last_term, vote.last_index) >= (self.log.last_term, self.log.last_index)
        if granted and not vote.pre:
            self.vote = sender
            self._timer.voted(self._now_us)
        elif not vote.pre and self.vote == self.replica and self.leader == NOBODY:
            self._on_split_vote(sender, vote)
        self._outbox.send_late(sender, VoteReply(vote.term if granted else self.term, granted, vote.pre))

    def _on_split_vote(self, rival: ReplicaId, vote: Vote) -> None:
        """Let another candidate of our term try first in the next, if its log is newer, or equal with a higher ID."""
        goes_first = (vote.last_term, vote.last_index, rival) > (self.log.last_term, self.log.last_index, self.replica)
        if not goes_first or rival in self._disconnected:
            return
        if self._timer.yield_to_rival(self._now_us) and self.role is Role.PRE_CANDIDATE:
            self._become_follower(self.term)

    def _on_vote_reply(self, sender: ReplicaId, reply: VoteReply) -> None:
        if sender not in self.membership.members:
            return
        if reply.pre and reply.granted:
            if self.role is Role.PRE_CANDIDATE and reply.term == self.term + 1:
                self._votes[sender] = True
                self._count_votes()
            return
        if reply.term > self.term:
            self._become_follower(reply.term)
            return
        if self.role is Role.PRE_CANDIDATE and reply.pre:
            self._votes[sender] = False
        elif self.role is Role.CANDIDATE and not reply.pre and reply.term == self.term:
            self._votes[sender] = reply.granted
        else:
            return
        self._count_votes()

    def _on_timeout_now(self, sender: ReplicaId, message: TimeoutNow) -> None:
        if self._follow(sender, message.term) and self._may_campaign():
            self._campaign(transfer=True)

    def _follow(self, sender: ReplicaId, term: int) -> bool:
        """Record the leader of `term`, and return whether to process and answer its message."""
        if term < self.term:
            if not self.quarantined:
                self._outbox.send_late(sender, AppendReply(self.term, 0, True, 0, 0, self.storage_full))
            return False
        if term == self.term and self.led_term:
            return False  # No other replica can lead in our term.
        if term > self.term or self.role is not FOLLOWER:
            self._become_follower(term)
        if self.leader != sender:
            self.leader = sender
            self._timer.election_ended()
        self._hear_leader(sender)
        return not self.quarantined

    def _hear_leader(self, leader: ReplicaId) -> None:
        """Restart the election timer, unless we cannot reach the leader, because it would not get our replies."""
        if leader not in self._disconnected:
            self._timer.leader_heard(self._now_us)

    def _leader_is_live(self) -> bool:
        if self.leader == NOBODY:
            return False
        return self.role is Role.LEADER or self._timer.leader_is_live(self._now_us)

    def _may_campaign(self) -> bool:
        """Return whether we may stand for election.

        A voter that a change removes is still needed until the change is committed: the others may lack the entry and
        be unable to win against its log (thesis, 4.2.2). Its own vote does not count then.
        """
        if self.quarantined:
            return False
        previous = self.memberships.previous if self.membership_index > self.commit else None
        return self.replica in self.membership.voters or (previous is not None and self.replica in previous.voters)

    def _pre_campaign(self) -> None:
        self.leader = NOBODY
        self._timer.pre_vote_started(self._now_us)
        if not self._may_campaign():
            return
        # Grants from the previous pre-vote round still count, because on a slow network none would arrive before the
        # next round begins.
        granted = [replica for replica, vote in self._votes.items() if vote and self.role is Role.PRE_CANDIDATE]
        self.role = Role.PRE_CANDIDATE
        self._votes = dict.fromkeys([*granted, self.replica], True)
        self._request_votes(self.term + 1, pre=True, transfer=False)
        self._count_votes()

    def _campaign(self, *, transfer: bool) -> None:
        self._become_follower(self.term + 1)
        self.role = Role.CANDIDATE
        self.vote = self.replica  # `Raft.persisted` counts this vote once it is durable.
        self._timer.voted(self._now_us)
        self._request_votes(self.term, pre=False, transfer=transfer)

    def _request_votes(self, term: int, *, pre: bool, transfer: bool) -> None:
        vote = Vote(term, self.log.last_index, self.log.last_term, pre, transfer)
        for replica in self.membership.voters:
            if replica != self.replica:
                self._outbox.send_late(replica, vote)

    def _count_votes(self) -> None:
        """Act on the votes so far. During joint consensus, a candidate needs a majority of both voter sets.

        It becomes leader only once its own vote is in `_votes`, which means that its term and vote are durable.
        """
        results = {count_votes(voters, self._votes) for voters in self.membership.voter_sets}
        won = results == {VoteResult.WON}
        if VoteResult.LOST in results:
            self._become_follower(self.term)
        elif won and self.role is Role.PRE_CANDIDATE:
            self._campaign(transfer=False)
        elif won and self.replica in self._votes:
            self._become_leader()

    def _become_follower(self, term: int) -> None:
        if term > self.term:
            self.term, self.vote = term, NOBODY
            self._outbox.drop_replies()
        if self._leadership is not None:
            self._leadership, self.led_term = None, 0
            self._timer.rearm(self._now_us)
        self.role = Role.FOLLOWER
        self.leader = NOBODY
        self._votes = {}

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader, self.led_term = self.replica, self.term
        self._votes = {}
        self._leadership = Leadership(
            replica=self.replica,
            term=self.term,
            log=self.log,
            membership=self.membership,
            options=self._options,
            outbox=self._outbox,
            fastest_nodes=self.fastest_nodes,
            first_answers_us=self._timer.first_answers_us(self._now_us),
        )
        self._timer.election_ended()
        self._append(EntryKind.NOOP, timestamp=self.log.last_timestamp + 1)

    def _append(self, kind: EntryKind, *, timestamp: int, body: bytes = b"") -> Entry:
        log = self.log
        assert timestamp > log.last_timestamp
        entry = Entry.build(kind, self.term, log.last_index + 1, timestamp, log.last_digest, body)
        append_entries(log, self.memberships, (entry,))
        self.has_output = True
        return entry

    def _enter(self, now_us: int) -> None:
        """Record the time of a call that may produce output."""
        self._now_us = now_us
        self.has_output = True

    def _not_leader_error(self) -> NotLeaderError:
        return NotLeaderError(
            f"replica {self.replica} does not lead partition {self.partition}; "
            f"ask {f'replica {self.leader}' if self.leader else 'another one'}"
        )
