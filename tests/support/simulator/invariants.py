"""What holds at each turn of an elastic cluster, seen from outside: who has data, who votes, who is let in.

`Invariants` is told of each turn of a host. It knows the truth about all disks and logs, which no controller does.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.layout import COPIES_IN_MAX, COPIES_OUT_MAX, Layout, Situation
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.quorum import majority
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.replica import Replica
from rewind_node.placement import readiness
from rewind_node.placement.readiness import ready_replicas
from rewind_node.placement.situation import current_situation
from rewind_node.state import State
from rewind_node.storage import dropping
from simulator.findings import (
    HALF_COPIED,
    LEVEL_TOO_HIGH,
    NEEDLESS_MOVE,
    OLDER_PLACE,
    REMOVED_HEARD,
    REPLICA_ID_TWICE,
    TOO_MANY_COPIES,
    VOTER_WITHOUT_LOG,
    WEAKER_GROUP,
    WITHDRAWN_TOO_SOON,
    Finding,
)
from simulator.host import Host
from simulator.hurry import MINIATURE_LAG_MAX
from simulator.world import World

if TYPE_CHECKING:
    from rewind_cluster.raft.membership import Membership
    from rewind_cluster.raft.progress import Progress
    from simulator.disk import FaultyEngine

LAG_MAX = 100  # entries: what a learner may lack of those before the one that gives it a vote


class Group(NamedTuple):
    """A group as its leader knew it: in which term, its members, and how far each voter was, to the last."""

    term: int
    membership: "Membership"
    voters: "dict[ReplicaId, Progress | None]"


class Decision(NamedTuple):
    """What a controller has logged and not yet applied: up to which index, and how things stood before."""

    term: int
    index: int
    led_us: int  # for so long it had been the controller
    layout: Layout
    intended: set[tuple[int, str, ReplicaId]]


class Invariants:
    """Looks at a world's hosts after each of their turns. `findings`: the first of each kind in each partition."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._found: dict[tuple[str, int], Finding] = {}
        self._disks: dict[tuple[int, ReplicaId], FaultyEngine] = {}  # on which each replica is, or was
        self._gone: set[tuple[int, ReplicaId]] = set()
        self._here: dict[Host, tuple[int, dict[int, ReplicaId]]] = {}  # in service after the last turn, and its start
        self._groups: dict[tuple[Host, int], Group] = {}  # of leaders
        self._committed: dict[int, dict[int, Membership]] = {}  # by partition and index, as leaders have seen them
        self._voted: dict[int, set[str]] = {}  # by partition, the nodes whose replicas have ever had a vote
        self._indexes: dict[Host, int] = {}  # of the map that a controller had
        self._decisions: dict[Host, Decision] = {}
        self._controls_us: dict[
            int, int
        ] = {}  # by term: since when partition 0 has had its leader, on that one's clock
        self._last: dict[tuple[FaultyEngine, int], ReplicaId] = {}  # in service, by disk and partition
        self._repairing: dict[Host, tuple[int, set[int]]] = {}  # partitions under repair after the last turn, by start
        self._level = 0
        self._lag_max = MINIATURE_LAG_MAX if world.shape.miniature else LAG_MAX

    @property
    def findings(self) -> list[Finding]:
        """What did not hold."""
        return list(self._found.values())

    def _note(self, kind: str, partition: int, text: str) -> None:
        if (kind, partition) not in self._found:
            text = f"{self._world.now_us / 1e6:.3f} s, partition {partition}: {text}"
            self._world.note("broken", what=kind, text=text)
            self._found[kind, partition] = Finding(kind, text)

    def look(self, host: Host) -> None:
        """See whether all holds after a turn of a host."""
        if host.node is None or host.node.state.map is None:
            return
        self._see_repairs(host)
        self._see_replicas(host)
        for partition, replica in host.node.state.replicas.items():
            if replica.raft.role is Role.LEADER:
                self._see_steps(host, partition, replica)
        self._see_map(host)
        self._see_plans(host)
        self._see_copies(host)

    # One ID, one log; data goes last.

    def _see_repairs(self, host: Host) -> None:
        """See whether a node did the damage itself, and which replicas it gave up with all that they promised."""
        assert host.node is not None
        state = host.node.state
        starts, before = self._repairing.pop(host, (0, set()))
        if state.repairs:
            self._repairing[host] = host.starts, set(state.repairs)
            for partition in (state.repairs.keys() - before) & dropping.marks(host.engine).keys():
                self._note(WITHDRAWN_TOO_SOON, partition, f"{host.name} has deleted data of a replica in service")
        for partition in before.difference(state.repairs, state.replicas) if starts == host.starts else ():
            if replica := self._last.get((host.engine, partition)):
                self._gone.add((partition, replica))

    def _see_replicas(self, host: Host) -> None:
        assert host.node is not None
        state = host.node.state
        starts, before = self._here.get(host, (0, {}))
        here = {partition: replica.raft.replica for partition, replica in state.replicas.items()}
        if (host.starts, here) == (starts, before):
            return
        self._here[host] = host.starts, here
        for place in here.items():
            self._last[host.engine, place[0]] = place[1]
            disk = self._disks.setdefault(place, host.engine)
            if disk is not host.engine and self._world.founding is not None:
                self._note(REPLICA_ID_TWICE, place[0], f"{host.name} has replica {place[1]}, which was on another disk")
            if place in self._gone:
                self._note(REPLICA_ID_TWICE, place[0], f"{host.name} has replica {place[1]} again, which was withdrawn")
        if host.starts != starts:
            return
        for partition, replica in before.items():
            if here.get(partition) != replica and partition not in state.repairs:
                self._gone.add((partition, replica))
                if self._is_needed(partition, replica):
                    text = f"{host.name} has withdrawn replica {replica}, which its group still names"
                    self._note(WITHDRAWN_TOO_SOON, partition, text)

    def _is_needed(self, partition: int, replica: ReplicaId) -> bool:
        """Return whether a replica is a member by the newest committed membership that a host has or a leader had."""
        known = [found.raft for host in self._world.hosts if (found := self._world.replica(host, partition))]
        committed = {raft.previous_index: raft.previous_membership for raft in known}  # else none had followed it
        committed |= {raft.membership_index: raft.membership for raft in known if raft.membership_index <= raft.commit}
        committed |= self._committed.get(partition, {})
        newest = max((index for index, membership in committed.items() if membership is not None), default=None)
        return newest is not None and replica in committed[newest].members

    # Steps of a group.

    def _see_steps(self, host: Host, partition: int, replica: Replica) -> None:
        raft = replica.raft
        if raft.membership_index <= raft.commit:
            self._committed.setdefault(partition, {})[raft.membership_index] = raft.membership
        group = self._groups.get((host, partition))
        if group is not None and group.membership is raft.membership and group.term == raft.term:
            return
        voters = {voter: raft.progress(voter) for voter in raft.membership.voters}
        self._groups[host, partition] = Group(raft.term, raft.membership, voters)
        voting = {raft.membership.members[voter].node for voter in voters}
        self._voted.setdefault(partition, set()).update(voting)
        if group is None or group.term != raft.term:
            return
        before = group.membership
        if raft.membership.place < before.place:
            text = f"{host.name} goes from place {before.place} back to {raft.membership.place}"
            self._note(OLDER_PLACE, partition, text)
        if before.electorates == raft.membership.electorates:
            return
        assert host.node is not None
        state, after = host.node.state, raft.membership
        since_us = state.now_us - state.options.election_timeout_ms * US_PER_MS
        answered = {voter for voter, progress in group.voters.items() if progress and progress.heard_us > since_us}
        ready = ready_replicas(state, raft) | answered
        for voter in set(after.voters).difference(before.voters):
            progress = raft.progress(voter)
            if progress is None or progress.match < raft.membership_index - 1 - self._lag_max:
                match = progress.match if progress is not None else None
                self._note(
                    VOTER_WITHOUT_LOG, partition, f"replica {voter} votes with {match} of {raft.log.last_index} entries"
                )
        if partition == CONTROL:
            return
        wanted = state.map.placement(partition).replicas.values() if state.map else ()
        ends = [_spare(voters, ready) for voters in (*before.electorates, tuple(wanted))]
        if min(_spare(voters, ready) for voters in after.electorates) < min(ends):
            text = f"voters {before.voters} became {after.voters} of {tuple(wanted)} while {sorted(ready)} were ready"
            self._note(WEAKER_GROUP, partition, text)

    # The map.

    def _see_map(self, host: Host) -> None:
        assert host.node is not None
        state = host.node.state
        assert state.map is not None
        for node in state.map.removed:
            if state.peers.is_up(node):
                self._note(REMOVED_HEARD, CONTROL, f"{host.name} hears {node}, which was removed")
        if state.map.level > self._level:
            self._level = state.map.level
            for other in self._world.hosts:
                if other.node_id in state.map.nodes and other.level < self._level:
                    text = f"the cluster has level {self._level}, and {other.name} knows {other.level}"
                    self._note(LEVEL_TOO_HIGH, CONTROL, text)

    def _see_plans(self, host: Host) -> None:
        """See what a controller has changed in its map."""
        assert host.node is not None
        state = host.node.state
        assert state.map is not None
        if state.control is None or not state.control.leading or self._indexes.get(host) == state.map.index:
            return
        self._indexes[host] = state.map.index
        for partition, voted in self._voted.items():
            nodes = state.map.replica_nodes(partition) if partition != CONTROL else []
            for node in set(nodes).difference(voted):
                self._note(HALF_COPIED, partition, f"clients are sent to {node}, whose replica has never had a vote")

    # Copies. Limits hold when one is decided on: another that was stuck then, or seemed over, may go on beside it.

    def _see_copies(self, host: Host) -> None:
        assert host.node is not None
        state, control = host.node.state, host.node.state.control
        if control is not None and control.raft.role is Role.LEADER:
            self._controls_us.setdefault(control.raft.term, state.now_us)
        if control is None or not control.leading or not control.raft.committed_in_term:
            self._decisions.pop(host, None)
            return
        decision, last = self._decisions.get(host), control.raft.log.last_index
        if decision is not None and control.applied >= decision.index:
            del self._decisions[host]
            if decision.term == control.raft.term:
                self._judge(decision, control.map)
        if control.applied < last and host not in self._decisions:
            layout = Layout(_situation(state))
            led_us = state.now_us - self._controls_us[control.raft.term]
            self._decisions[host] = Decision(control.raft.term, last, led_us, layout, _intended(control.map))

    def _judge(self, decision: Decision, cluster_map: ClusterMap) -> None:
        layout = decision.layout
        for partition, target, replica in sorted(_intended(cluster_map) - decision.intended):
            if cluster_map.is_placed_by_hand(partition):
                continue  # what an operator asks for does not wait
            if replica == cluster_map.settled(partition).replicas.get(target):
                continue  # a move that is taken back copies nothing
            if why := _why_needless(decision, cluster_map, partition, target):
                self._note(NEEDLESS_MOVE, partition, why)
            for node, copies, limit in (
                (target, layout.copies_in, COPIES_IN_MAX),
                (layout.source(partition), layout.copies_out, COPIES_OUT_MAX),
            ):
                copies[node] += 1
                if copies[node] > limit:
                    self._note(TOO_MANY_COPIES, CONTROL, f"{copies[node]} copies at once at {node}; {limit} may be")


def _situation(state: State) -> Situation:
    """Return a controller's situation after its turn, in which a copy that was over may have come to lag again."""
    situation = current_situation(state)
    led = [replica for replica in state.replicas.values() if replica.leading]
    over = {
        (each.partition, member)
        for each in led
        for member in each.raft.membership.members
        if _has_copy(each.raft, member)
    }
    return replace(situation, complete=over.union(situation.complete))


def _has_copy(raft: Raft, member: ReplicaId) -> bool:
    """Return whether a member votes, or has been sent all that is committed and has nearly all of it."""
    progress = raft.progress(member)
    if progress is None or progress.voter:
        return True
    return progress.next > raft.commit and progress.match >= max(1, raft.commit - readiness.HEIR_LAG_MAX)


def _why_needless(decision: Decision, cluster_map: ClusterMap, partition: int, target: str) -> str:
    """Return why a replica should have stayed on a node that is to stay, "" where not. Hosts have no labels."""
    layout = decision.layout
    for source in set(layout.places[partition]).difference(cluster_map.placement(partition).nodes):
        if layout.states[source] is not NodeState.ACTIVE or source in layout.comers.get(partition, ()):
            continue
        has, gets = len(layout.held[source]), len(layout.held[target])
        if layout.answers(source) and has < gets + 2:
            return f"it goes from a node that is to have {has} replicas to one that is to have {gets}"
        if not layout.answers(source) and decision.led_us < (layout.settings.replace_after_us or 0):
            return f"a controller of {decision.led_us / 1e6:.1f} s gives {source} up"
    return ""


def _intended(cluster_map: ClusterMap) -> set[tuple[int, str, ReplicaId]]:
    """Return all replicas that there should be, with partition and node."""
    return {
        (partition, *placed)
        for partition in cluster_map.partitions
        for placed in cluster_map.placement(partition).replicas.items()
    }


def _spare(voters: Collection[ReplicaId], ready: Collection[ReplicaId]) -> int:
    """Return how many further failures a group of these voters survives."""
    return len(set(voters).intersection(ready)) - majority(len(voters)) if voters else 0
