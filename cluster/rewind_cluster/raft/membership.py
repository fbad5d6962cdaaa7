"""Membership: a partition's voters and learners, and the rules for changing them.

Any quorum of one membership intersects any quorum of the next in the log. Either the two differ by at most one voter
(Ongaro's thesis, section 4.1), or the change uses joint consensus: one membership needs a majority of the old voters
and a majority of the new, and the other has just the old or just the new (4.3).

A membership takes effect when its entry is appended, committed or not, and is reverted if the entry is truncated;
`MembershipHistory` keeps the previous one for that case. One is enough: a leader proposes a change only after the
previous change is committed, and committed entries are never truncated.

A membership names the `PlacementChange` that it implements, so that no later leader goes back to an older one.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Any, Self

import msgpack

from rewind_cluster.errors import DamagedError, InvalidArgumentError
from rewind_cluster.raft.messages import NOBODY, ReplicaId
from rewind_cluster.wire import UINT_MAX

MEMBERS_MAX = 1024  # Partition 0 has a replica on every node, and no cluster is meant to have more nodes.
# A stored member is replica, node, voter. Feature level 2 adds the placement index, and later versions may add more.
MEMBER_FIELDS = 3
NODE_BYTES_MAX = 255  # The limit for a node's ID or name, the same as for stream names.
# Stored in place of `voter`, so that a version without joint consensus stops instead of misreading them.
ONLY_OLD, ONLY_NEW = "old", "new"


@dataclass(frozen=True, slots=True)
class Member:
    """One replica: its node, and whether it is a voter or a learner."""

    node: str
    voter: bool


@dataclass(frozen=True, slots=True)
class Membership:
    """The replicas of a partition. `voters` is derived, in ascending order.

    `placement_index` is the index in partition 0 of the `PlacementChange` that this membership implements, 0 for the
    bootstrap placement. During joint consensus, `outgoing` are the voters of only the old set, and `incoming` those of
    only the new set.
    """

    members: Mapping[ReplicaId, Member]
    placement_index: int = 0
    outgoing: frozenset[ReplicaId] = frozenset()
    incoming: frozenset[ReplicaId] = frozenset()
    voters: tuple[ReplicaId, ...] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        members = {replica: self.members[replica] for replica in sorted(self.members)}
        object.__setattr__(self, "members", MappingProxyType(members))
        object.__setattr__(self, "voters", tuple(replica for replica, member in members.items() if member.voter))

    @property
    def joint(self) -> bool:
        """Whether the group is in joint consensus."""
        return bool(self.outgoing or self.incoming)

    @property
    def voter_sets(self) -> tuple[frozenset[ReplicaId], ...]:
        """The sets of voters of which each must have a majority: one, or the old and the new."""
        voters = frozenset(self.voters)
        return (voters - self.incoming, voters - self.outgoing) if self.joint else (voters,)

    def with_voters(self, voters: Collection[ReplicaId]) -> Self:
        """Return a non-joint membership in which these members are voters and all others are learners."""
        members = {replica: Member(member.node, replica in voters) for replica, member in self.members.items()}
        return type(self)(members, self.placement_index)

    def joint_with(self, voters: Collection[ReplicaId]) -> Self:
        """Return the joint membership whose old voters are the current ones and whose new voters are `voters`."""
        assert not self.joint
        old, new = frozenset(self.voters), frozenset(voters)
        return replace(self.with_voters(old | new), outgoing=old - new, incoming=new - old)

    def add_learner(self, replica: ReplicaId, node: str) -> Self:
        """Return this membership with a new learner."""
        if replica == NOBODY or replica in self.members:
            raise InvalidArgumentError(f"replica {replica} cannot be added: its ID is in use or 0")
        if len(self.members) >= MEMBERS_MAX:
            raise InvalidArgumentError(f"a partition has at most {MEMBERS_MAX} replicas")
        return replace(self, members={**self.members, replica: Member(node, voter=False)})

    def without(self, replica: ReplicaId) -> Self:
        """Return this membership without a replica."""
        return replace(self, members={other: self.members[other] for other in self.members if other != replica})

    def check_change(self, change: Membership) -> None:
        """Raise `InvalidArgumentError` unless `change` may follow this membership in a log."""
        self._check_voters(change)
        if change.placement_index < self.placement_index:
            raise InvalidArgumentError(
                f"the group already has placement {self.placement_index}, which is newer than {change.placement_index}"
            )
        for replica, member in change.members.items():
            known = self.members.get(replica)
            if known is not None and known.node != member.node:
                raise InvalidArgumentError(
                    f"replica {replica} is on {known.node}; a replica never moves, a new one is added"
                )

    def _check_voters(self, change: Membership) -> None:
        if not all(change.voter_sets):
            raise InvalidArgumentError("a membership needs a voter")
        if not change.outgoing.union(change.incoming).issubset(change.voters) or change.outgoing & change.incoming:
            raise InvalidArgumentError("who goes or comes in a joint membership must be a voter, and not do both")
        if self.joint:
            if change.joint or change.voter_sets[0] not in self.voter_sets:
                raise InvalidArgumentError("a joint membership ends with its old voters or with its new ones")
        elif change.joint:
            if change.voter_sets[0] != self.voter_sets[0]:
                raise InvalidArgumentError("the old voters of a joint membership must be those that vote before it")
        elif len(set(self.voters) ^ set(change.voters)) > 1:
            raise InvalidArgumentError("a membership change may add or take away one voter, not more")

    def pack(self) -> bytes:
        """Return the body of this membership's entry. From feature level 2 on, rows include any placement index."""
        placement_index = [self.placement_index] if self.placement_index else []
        joint_roles = dict.fromkeys(self.outgoing, ONLY_OLD) | dict.fromkeys(self.incoming, ONLY_NEW)
        packed: bytes = msgpack.packb(
            [
                [replica, member.node, joint_roles.get(replica, member.voter), *placement_index]
                for replica, member in self.members.items()
            ]
        )
        return packed

    @classmethod
    def unpack(cls, packed: bytes | memoryview) -> Self:
        """Return the membership in an entry's body, every rule verified, or raise `DamagedError`."""
        try:
            rows = msgpack.unpackb(packed)
        except Exception as error:
            raise DamagedError(f"a membership cannot be read: {error}") from error
        if type(rows) is not list or len(rows) > MEMBERS_MAX:
            raise DamagedError(f"a membership is not a list of at most {MEMBERS_MAX} replicas")
        members = dict(_unpack_member(row) for row in rows)
        if len(members) != len(rows):
            raise DamagedError("a membership names a replica twice")
        # The body is only a list of members, so each row repeats the placement index. All rows must agree on it.
        indexes = {row[MEMBER_FIELDS] if len(row) > MEMBER_FIELDS else 0 for row in rows} or {0}
        placement_index = indexes.pop()
        if indexes or type(placement_index) is not int or placement_index < 0:
            raise DamagedError("a membership has no valid placement index")
        outgoing, incoming = (frozenset(row[0] for row in rows if row[2] == role) for role in (ONLY_OLD, ONLY_NEW))
        membership = cls(members, placement_index, outgoing, incoming)
        if membership.joint and not all(membership.voter_sets):
            raise DamagedError("a joint membership lacks old voters or new ones")
        return membership


def _unpack_member(row: Any) -> tuple[ReplicaId, Member]:
    if type(row) is not list or len(row) < MEMBER_FIELDS:
        raise DamagedError("a member is not an array of replica, node and voter")
    replica, node, voter = row[:MEMBER_FIELDS]
    if type(replica) is not int or not NOBODY < replica <= UINT_MAX:
        raise DamagedError(f"a member's replica ID {replica!r} is not a positive 64-bit number")
    is_voter_valid = type(voter) is bool or voter in (ONLY_OLD, ONLY_NEW)
    if type(node) is not str or not 0 < len(node) <= NODE_BYTES_MAX or not is_voter_valid:
        raise DamagedError(f"the member {replica} has a malformed node or voter field")
    return ReplicaId(replica), Member(node, bool(voter))


class MembershipHistory:
    """The newest membership of a log and the one before it, each with the index of its entry."""

    def __init__(
        self, newest: Membership, newest_index: int, previous: Membership | None = None, previous_index: int = 0
    ) -> None:
        self.newest = newest
        self.newest_index = newest_index
        self.previous = previous
        self.previous_index = previous_index
        self.fork_index = 0  # the entries up to here are inherited, and their memberships are another cluster's
        self.changed = False  # Whether it has changed since the driver last persisted it.

    def adopt(self, membership: Membership, index: int) -> None:
        """Make `membership`, whose entry was just appended at `index`, the newest."""
        assert index > self.newest_index
        self.previous, self.previous_index = self.newest, self.newest_index
        self.newest, self.newest_index = membership, index
        self.changed = True

    def truncate(self, first: int) -> None:
        """Return to the previous membership if the newest one's entry is among those truncated from `first` on."""
        if self.newest_index < first:
            return
        if self.previous is None or self.previous_index >= first:
            raise DamagedError(f"the membership before index {first} is not known, yet the log is truncated there")
        self.newest, self.newest_index = self.previous, self.previous_index
        self.previous, self.previous_index = None, 0
        self.changed = True
