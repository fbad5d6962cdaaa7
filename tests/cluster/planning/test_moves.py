"""Replica moves under faults: the controller places, Raft groups reconfigure, and nodes delete."""

from itertools import islice
from random import Random

import pytest
from consensus.placed_cluster import PlacedCluster, node

from rewind_cluster.control_records import NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.planning.layout import Layout
from rewind_cluster.planning.planner import plan
from rewind_cluster.planning.reconfiguration import has_converged, next_step
from rewind_cluster.raft.quorum import majority

HOUR_US = 3_600_000_000


class Groups:
    """The committed members of each partition, and which replicas have its log."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.members = {each: cluster.map.bootstrap_record.placement(each) for each in cluster.map.partitions}
        self.nodes = {}  # of all replicas that there ever were, by partition and replica ID
        self.logs = cluster.complete
        self.deleted = set()
        for partition in self.members:
            self.copy(partition)

    def copy(self, partition):
        """Let all members that answer have the log. A node has one, which goes on under its newest replica ID."""
        for replica, member in self.members[partition].members.items():
            self.nodes[partition, replica] = member.node
            if member.node not in self.cluster.silent and (partition, replica) not in self.cluster.lost:
                older = {known for known, holder in self.nodes.items() if holder == member.node and known[1] < replica}
                self.logs.difference_update([known for known in older if known[0] == partition])
                self.logs.add((partition, replica))

    def ready(self, partition):
        return {
            replica
            for replica, member in self.members[partition].members.items()
            if member.node not in self.cluster.silent and (partition, replica) in self.logs - self.cluster.lost
        }

    def can_commit(self):
        return all(
            len(self.ready(partition) & voters) >= majority(len(voters))
            for partition, membership in self.members.items()
            for voters in membership.voter_sets
        )

    def step(self, partition):
        """Let a partition's leader do what it does next."""
        membership, ready = self.members[partition], self.ready(partition)
        placement = self.cluster.map.placement(partition)
        leader = next(replica for replica in membership.voters if replica in ready)
        change = next_step(membership, placement, ready, leader)
        if change is not None:
            membership.check_change(change)
            self.members[partition] = change
            assert not {(partition, replica) for replica in change.members} & self.deleted, "an ID is used again"
            assert self.can_commit()
        elif partition in self.cluster.map.moving and has_converged(membership, placement, ready):
            self.cluster.settle(partition)

    def delete(self):
        """Let nodes delete what nobody needs any more."""
        for partition, replica in sorted(self.logs):
            if self.cluster.map.may_delete(partition, self.nodes[partition, replica], replica):
                assert replica not in self.members[partition].members, "a group has lost what it counts on"
                self.logs.discard((partition, replica))
                self.deleted.add((partition, replica))


def disturb(cluster, groups, random):
    """Let something happen that the groups survive."""
    nodes = [each for each in cluster.map.nodes if cluster.map.state(each) is NodeState.ACTIVE]
    partition = random.choice(cluster.map.partitions)
    match random.choice(["silence", "answer", "place", "leave", "lose", "join"]):
        case "silence":
            cluster.silent = {random.choice(nodes): HOUR_US}
            if not groups.can_commit():
                cluster.silent = {}
        case "answer":
            cluster.silent = {}
        case "place":
            cluster.write(PlacementChange(partition, random.sample(nodes, 3), pinned=True))
        case "leave" if len(nodes) > 4:
            cluster.write(StateChange(random.choice(nodes), NodeState.LEAVING))
        case "lose":
            replica = random.choice(groups.members[partition].voters)
            cluster.lost.add((partition, replica))
            if not groups.can_commit():
                cluster.lost.discard((partition, replica))
        case "join":
            cluster.join(node(f"n{cluster.map.index}"))


@pytest.mark.parametrize("seed", range(6))
def test_groups_arrive_wherever_the_controller_sends_them(seed):
    random = Random(seed)
    cluster = PlacedCluster(*(node(f"n{number}") for number in range(1, 6)), partitions=4)
    groups = Groups(cluster)

    for turn in range(1500):
        if turn < 700 and random.random() < 0.1:
            disturb(cluster, groups, random)
        if turn == 700:
            cluster.silent = {}
            cluster.write(SettingChange("balance", "yes"))
        if turn % 100 == 0:
            assert len(list(islice(plan(Layout(cluster.situation)), 100))) < 100, "an operator would wait for ever"
        cluster.step()
        partition = random.choice(cluster.map.partitions)
        if random.random() < 0.3:
            groups.copy(partition)
        groups.step(partition)
        groups.delete()

    for partition, membership in groups.members.items():
        placement = cluster.map.converged(partition)
        assert placement == cluster.map.placement(partition)
        assert {member.node: replica for replica, member in membership.members.items()} == placement.replicas
        assert {replica for each, replica in groups.logs if each == partition} == set(membership.voters)
        assert all(cluster.map.state(each) is NodeState.ACTIVE for each in placement.nodes)
