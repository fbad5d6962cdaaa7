"""The health invariants: the guarantees of `all is well` and `ready`, checked against the cluster's true state.

* All is well: if a node has said so for `DELAY_US`, there was a moment in that time at which each partition would have
  survived the loss of any one node with its disk. Nor has a leader held entries all that time without committing one.
* All is well: no node says so for `DELAY_US` once a leader's log lacks an entry that was committed before.
* Ready, with no delay: no earlier node of the same name still votes where this one is to take its place.
* Ready for `DELAY_US`: each replica of the node that votes has the entries that were committed before that time, if
  its leader could reach it.
* Vanished: a node that last told another that it was ready, and has died since, fails the other's `/readyz?peers` after
  `NOTICE_US`. No node does so after it has announced its shutdown, or for longer than `VANISHED_MAX_US`.

The truth comes from hosts, disks, the network and the replicas' Raft state, never from health code, and from reports
only to know what a node was told. Asking for a status is slow, so nodes are asked only while the truth is bad.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from rewind_cluster.control_records import NodeState
from rewind_cluster.raft.membership import Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.raft import Raft
from rewind_node.health.readiness import vanished_peers
from rewind_node.health.status import reasons_not_ready, status
from simulator.findings import FALSELY_READY, FALSELY_WELL, WRONGLY_VANISHED, Finding
from simulator.host import Host
from simulator.world import World

DELAY_US = 10_000_000  # as the manual states; the nodes' own limits leave room for clocks that are a tenth too slow
NOTICE_US = 6_000_000
VANISHED_MAX_US = 60_000_000
SAMPLE_US = 250_000
POLL_US = 10_000  # at a node with a new disk: far more often than any probe
ASK_US = 2_000_000  # a node that has reported a problem is asked again so much later, or when the truth changes


class Weakness(NamedTuple):
    """One reason why a partition would not survive the loss of a node. The same reason is equal in later samples."""

    partition: int
    text: str


@dataclass(frozen=True, slots=True)
class Group:
    """A partition's true state: its newest committed membership, its commit index, and its replicas in service."""

    membership: Membership
    commit: int
    replicas: dict[ReplicaId, tuple[Host, Raft]]


def attention(host: Host) -> list[str]:
    """Return the problems that a running node reports; none means `all is well`."""
    assert host.node is not None
    return list(status(host.node.state)["attention"])


def is_ready(host: Host) -> bool:
    """Return whether a running node answers `/readyz` with 200."""
    assert host.node is not None
    return not reasons_not_ready(host.node.state)


class Health:
    """Samples a world. `findings` holds the first violation of each kind."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._found: dict[str, Finding] = {}
        self._memberships: dict[int, tuple[int, Membership]] = {}  # the newest committed one and its index
        self._commits: dict[int, int] = {}
        self._targets: dict[tuple[int, ReplicaId], int] = {}  # the commit index when a replica was first seen behind
        self._last_commits: dict[int, tuple[int, int, bytes]] = {}  # a committed entry's term, index and digest
        self._lost: dict[int, Weakness] = {}
        self._next_polls_us: dict[Host, int] = {}
        self._uncommitted: set[Weakness] = set()  # in the last sample
        self._weaknesses: set[Weakness] = set()  # in the last sample
        self._claims_us: dict[tuple[str, Host, Weakness], int] = {}  # since when a node has contradicted the truth

    @property
    def findings(self) -> list[Finding]:
        """The violations so far."""
        return list(self._found.values())

    def watch(self) -> None:
        """Take a sample now, and again at each interval until the run ends."""
        world = self._world
        groups = dict(self._groups())
        weaknesses = [Weakness(number, text) for number, group in groups.items() for text in self._weak(number, group)]
        weaknesses += (*self._stalls(), *self._losses())
        claimants = {host for _, host, _ in self._claims_us}
        asks_all = not self._weaknesses.issuperset(weaknesses) or world.now_us % ASK_US == 0
        self._weaknesses = set(weaknesses)
        claims = []
        for host in world.hosts:
            if host.node is None or host.paused:
                continue
            self._check_vanished(host)
            if weaknesses and (asks_all or host in claimants) and not attention(host):
                claims += [(FALSELY_WELL, host, weakness) for weakness in weaknesses]
            if (lagging := list(self._lagging(host, groups))) and is_ready(host):
                claims += [(FALSELY_READY, host, weakness) for weakness in lagging]
        world.tally["samples with a weak partition"] += bool(weaknesses)
        self._claims_us = {
            claim: self._claims_us.get(claim, world.now_us) for claim in claims if not _is_stuck(claim[1])
        }
        for (kind, host, weakness), since_us in self._claims_us.items():
            if world.now_us - since_us > DELAY_US:
                self._note(kind, host, weakness, f"since {since_us / 1e6:.3f} s")
        world.at(world.now_us + SAMPLE_US, self.watch)

    def after_turn(self, host: Host) -> None:
        """Check after a turn that a node with a new disk is not ready before it has replaced its predecessor."""
        if not host.predecessors or self._world.now_us < self._next_polls_us.get(host, 0):
            return
        self._next_polls_us[host] = self._world.now_us + POLL_US
        owed = next(self._owed(host), None)
        if owed is not None and is_ready(host):
            self._note(FALSELY_READY, host, owed, "with a new disk")

    def _check_vanished(self, host: Host) -> None:
        assert host.node is not None
        state = host.node.state
        running = {other.node_id for other in self._world.hosts if other.up}
        dead = {node: report for node, report in state.peers.reports.items() if node not in running}
        named = [line.split()[1] for line in vanished_peers(state)] if dead else []
        for node, report in dead.items():
            name, silent_us = state.name_of(node), state.now_us - report.heard_us
            is_over = report.status.state == "draining" or silent_us > VANISHED_MAX_US
            was_needed = not report.status.reasons and state.cluster_map.state(node) is not NodeState.LEAVING
            has_namesake = sum(state.name_of(other) == name for other in state.peers.reports) > 1
            if is_over and name in named and not has_namesake:
                text = f"{host.name} says that {name} has vanished, which shut down or has been gone for long"
            elif was_needed and NOTICE_US < silent_us < VANISHED_MAX_US and name not in named:
                text = f"{host.name} does not say that {name} has vanished"
            else:
                continue
            self._found.setdefault(
                WRONGLY_VANISHED, Finding(WRONGLY_VANISHED, f"{self._world.now_us / 1e6:.3f} s: {text}")
            )

    def _note(self, kind: str, host: Host, weakness: Weakness, when: str) -> None:
        if kind not in self._found:
            says = "all is well" if kind == FALSELY_WELL else "it is ready"
            text = f"{self._world.now_us / 1e6:.3f} s: {host.name} says {when} that {says}"
            text += f", but in partition {weakness.partition} {weakness.text}"
            self._world.note("broken", what=kind, text=text)
            self._found[kind] = Finding(kind, text)

    # The truth.

    def _groups(self) -> Iterator[tuple[int, Group]]:
        for partition in range(self._world.shape.partitions + 1):
            if (group := self._group(partition)) is not None:
                yield partition, group

    def _group(self, partition: int) -> Group | None:
        """Return a partition's state, or None before it has a replica. What was committed stays known."""
        replicas = {}
        for host in self._world.hosts:
            if (replica := self._world.replica(host, partition)) is None:
                continue
            raft = replica.raft
            replicas[raft.replica] = host, raft
            self._commits[partition] = max(raft.commit, self._commits.get(partition, 0))
            known = self._memberships.get(partition, (-1,))[0]
            if known < raft.membership_index <= raft.commit and raft.membership.members:
                self._memberships[partition] = raft.membership_index, raft.membership
        if partition not in self._memberships:
            return None
        return Group(self._memberships[partition][1], self._commits[partition], replicas)

    def _losses(self) -> list[Weakness]:
        """Return the partitions in which a leader has ever committed a log that lacks an earlier committed entry."""
        world = self._world
        for partition in range(world.shape.partitions + 1):
            leader = world.leader(partition)
            raft = world.replica(leader, partition).raft if leader is not None else None
            term, index, digest = self._last_commits.get(partition, (0, 0, b""))
            if raft is None or raft.term < term or not raft.commit == raft.log.persisted == raft.log.last_index:
                continue
            self._last_commits[partition] = raft.term, raft.commit, raft.log.last_digest
            if index and world.uncompacted.of(partition).history(raft.log.last_digest, index)[0].digest != digest:
                self._lost.setdefault(partition, Weakness(partition, f"the committed entry {index} is lost"))
        return [] if self._is_first_history_gone else list(self._lost.values())

    @property
    def _is_first_history_gone(self) -> bool:
        """Whether a second history has begun, and no disk has the first. No node can know what was lost then."""
        return self._world.has_second_history and not self._world.last_copies

    def _weak(self, partition: int, group: Group) -> Iterator[str]:
        """Yield the reasons why the loss of one node would stop a partition, none if it would not."""
        defects = {voter: self._defect(partition, group, voter) for voter in group.membership.voters}
        sound = {voter: group.replicas[voter][0] for voter, defect in defects.items() if not defect}
        network = self._world.network
        peers = {
            voter: {other for other, there in sound.items() if there is host or network.connects(host, there)}
            for voter, host in sound.items()
        }

        def survives(lost: ReplicaId) -> bool:
            return any(
                all(2 * len(voters & reached - {lost}) > len(voters) for voters in group.membership.voter_sets)
                for leader, reached in peers.items()
                if leader != lost
            )

        if all(map(survives, defects)):
            return
        reasons = [f"voter {voter} {defect}" for voter, defect in defects.items() if defect]
        reasons += [
            f"{sound[voter].name} and {sound[other].name} are not connected both ways"
            for voter, reached in peers.items()
            for other in sorted(sound.keys() - reached)
            if voter < other
        ]
        yield from reasons or [f"there are only {len(defects)} voters"]

    def _stalls(self) -> list[Weakness]:
        """Return the partitions whose leaders have had entries to commit since the last sample, and committed none."""
        before, self._uncommitted = self._uncommitted, set()
        for partition, commit in self._commits.items():
            leader = self._world.leader(partition)
            if leader is not None and self._world.replica(leader, partition).raft.log.last_index > commit:
                self._uncommitted.add(Weakness(partition, f"entry {commit + 1} is not being committed"))
        return sorted(before & self._uncommitted)

    def _defect(self, partition: int, group: Group, voter: ReplicaId) -> str:
        """Return why a voter could not take part in a commit now, or "". Corruption counts once it was found."""
        if voter not in group.replicas:
            return "is not in service"
        host, raft = group.replicas[voter]
        if host.paused or _is_stuck(host):
            return f"on {host.name} does not run"
        if host.reserve.measure().is_exhausted:
            return f"on {host.name} has no disk space"
        target = self._targets.get((partition, voter), 0)
        if raft.log.last_index >= target:
            target = self._targets[partition, voter] = group.commit
        if self._is_first_history_gone:
            target = min(target, max(each.commit for _, each in group.replicas.values()))
        return f"on {host.name} lacks entry {target}" if raft.log.last_index < target else ""

    def _lagging(self, host: Host, groups: dict[int, Group]) -> Iterator[Weakness]:
        """Yield the voters on a host that lack committed entries although their leader can reach them."""
        for partition, group in groups.items():
            replica, leader = self._world.replica(host, partition), self._world.leader(partition)
            if replica is None or leader is None or not self._world.network.reaches(leader, host):
                continue
            voter = replica.raft.replica
            target = self._targets.get((partition, voter), 0)
            if self._world.has_second_history:  # The leader of a second history cannot supply the entries of the first.
                target = min(target, self._world.replica(leader, partition).raft.commit)
            if voter in group.membership.voters and replica.raft.log.last_index < target:
                yield Weakness(partition, f"its replica lacks entry {target}")

    def _owed(self, host: Host) -> Iterator[Weakness]:
        """Yield the partitions in which the host's lost disk still counts as a voter."""
        maps = [other.node.state.map for other in self._world.hosts if other.node and other.node.state.map]
        newest = max(maps, key=lambda each: each.index, default=None)
        if newest is None or newest.state(host.node_id) in (NodeState.LEAVING, NodeState.REMOVED):
            return  # it is to take over nothing: the old disk has come back, or an operator has removed it
        for former in list(host.predecessors):
            if former in newest.removed:
                host.predecessors.remove(former)
            elif newest.state(former) is not NodeState.LEAVING or newest.successor(former) == host.node_id:
                for partition, group in self._groups():
                    if former in _voting_nodes(group.membership) and not self._has_replaced(host, partition, former):
                        yield Weakness(partition, "the lost disk still counts as a voter")

    def _has_replaced(self, host: Host, partition: int, former: str) -> bool:
        """Return whether a host has the entry that ends a node's vote: it then needs no majority of the old voters."""
        replica = self._world.replica(host, partition)
        if replica is None or replica.raft.membership_index <= self._memberships[partition][0]:
            return False
        return former not in _voting_nodes(replica.raft.membership)


def _voting_nodes(membership: Membership) -> set[str]:
    return {membership.members[voter].node for voter in membership.voters}


def _is_stuck(host: Host) -> bool:
    """Return whether a node waits for its disk for so long that it answers nobody, operators included."""
    return host.busy_us > host.world.now_us + SAMPLE_US
