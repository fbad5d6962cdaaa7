"""What a node knows of its cluster: its own replicas, and what the others last said of theirs.

It is answered without a quorum, from whatever is known here now; what is not known is null.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from rewind_cluster import fast, levels
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.names import CONTROL
from rewind_cluster.peer_messages import PeerStatus
from rewind_cluster.planning.layout import Layout
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.progress import NEVER_US
from rewind_node.access.overview import key_attention, rebuff_lines, security_lines
from rewind_node.admin.attention import attention
from rewind_node.admin.work import RELEASES, Work, work_of
from rewind_node.group_report import group_rows
from rewind_node.peers.peers import REASONS_TOLD_MAX
from rewind_node.peers.whereabouts import moved
from rewind_node.placement.pace import Copy
from rewind_node.placement.reporting import own_replicas
from rewind_node.placement.rows import told
from rewind_node.placement.situation import current_situation
from rewind_node.state import State

if TYPE_CHECKING:
    from rewind_node.partition.replica import Replica

Reports = Mapping[str, Mapping[int, Sequence[Any]]]  # rows of `PeerStatus`, by node ID and partition


def report(state: State) -> PeerStatus:
    """Return what this node tells the others of itself."""
    rows = list(_own_rows(state).values())
    return PeerStatus(
        state.cluster_id,
        state.pid,
        _own_state(state),
        rows,
        first_reasons(state),
        state.clocks.own_us(state.now_us),
        moved(state),
    )


def _own_rows(state: State) -> dict[int, list[Any]]:
    rows = {replica.partition: _row(state, replica) for replica in state.replicas.values()}
    for partition in state.repairs:
        term, leader = state.leaders.of(partition)
        rows[partition] = [partition, "quarantined", leader, term, 0, 0, []]
    return rows


def _row(state: State, replica: "Replica") -> list[Any]:
    raft = replica.raft
    term, leader = state.leaders.of(replica.partition)
    matches: list[list[Any]] = []
    if raft.role is Role.LEADER:
        for member, place in raft.membership.members.items():
            progress = raft.progress(member)
            if progress is None:
                matches.append([place.node, raft.log.last_index])
            elif progress.heard_us > NEVER_US:  # else nobody knows what it has, as long as it is away
                matches.append([place.node, progress.match])
    return [replica.partition, _role(state, replica), leader, term, raft.commit, replica.applied, matches]


def _role(state: State, replica: "Replica") -> str:
    if replica.raft.role is Role.LEADER:
        return "leader"
    members = state.membership(replica.partition).members
    member = members.get(replica.raft.replica)
    return "follower" if member is not None and member.voter else "learner"


def _own_state(state: State) -> str:
    if state.draining:
        return "draining"
    return "joining" if state.founding is None or state.joining else "up"


def status(state: State) -> dict[str, Any]:
    """Return the document of `/api/status`."""
    reports = _reports(state)
    heard = {partition: _heard(state, partition, reports) for partition in _partitions(state)}
    work = _work(state, heard)
    nodes = _nodes(state, reports, heard, work)
    partitions = [_partition(state, partition, each, work) for partition, each in heard.items()]
    return {
        "cluster_id": state.cluster_id or None,
        "node": state.me.name,
        "native": fast.NATIVE is not None,
        "ready": not reasons_not_ready(state),
        "reasons": reasons_not_ready(state),
        "attention": key_attention(state)
        + attention(
            nodes,
            partitions,
            state.map.settings.replicas if state.map else 0,
            places_replicas=state.map is not None and state.map.level >= levels.PLACES,
        ),
        "nodes": nodes,
        "partitions": partitions,
        "work": work.lines,
        "security": security_lines(state),
        "groups": group_rows(state),
        "settings": state.map.settings.texts() if state.map else {},
        "map_index": state.map.index if state.map else 0,
    }


def _partitions(state: State) -> list[int]:
    return [CONTROL, *state.map.partitions] if state.map else []


def _reports(state: State) -> Reports:
    """Return the newest rows of each node that is heard of."""
    own = own_replicas(state)
    rows = {state.me.id: {partition: [*row, *own[partition]] for partition, row in _own_rows(state).items()}}
    for node_id, peer in state.peers.current_reports(state.now_us).items():
        rows[node_id] = {row[0]: row for row in peer.replicas}
    return rows


class _Heard(NamedTuple):
    """What is known of a partition: the newest row of each node with a replica, and who leads, by ID."""

    rows: dict[str, Sequence[Any]]
    term: int | None
    leader: str | None
    commit: int | None
    matches: dict[str, int]  # by node ID, as the leader has said

    def copied(self, node: str) -> int:
        """Return how much of the log a node has, in percent."""
        return min(100, self.matches.get(node, 0) * 100 // max(self.commit or 0, 1))


def _heard(state: State, partition: int, reports: Reports) -> _Heard:
    rows = {node_id: rows[partition] for node_id, rows in reports.items() if partition in rows}
    newest = max((row[3] for row in rows.values()), default=None)
    leading = next((row for row in rows.values() if row[3] == newest and row[1] == "leader"), None)
    leader = next((row[2] for row in rows.values() if row[3] == newest and row[2]), None)
    if leader is not None and leader != state.me.id and not state.peers.is_up(leader):
        leader = None  # it has not been heard of since, so nobody knows whether it still leads
    commit = leading[4] if leading else max((row[4] for row in rows.values()), default=None)
    return _Heard(rows, newest, leader, commit, {match[0]: match[1] for match in leading[6]} if leading else {})


def _work(state: State, heard: Mapping[int, _Heard]) -> Work:
    if state.map is None:
        return Work()
    return work_of(current_situation(state), lambda partition, node: heard[partition].copied(node))


def copies_under_way(state: State) -> dict[tuple[int, str], Copy]:
    """Return how far each copy is that is under way, by partition and node."""
    if state.map is None or not state.map.moving:
        return {}
    layout, reports = Layout(current_situation(state)), _reports(state)
    return {
        (partition, node): Copy(
            _heard(state, partition, reports).copied(node), layout.situation.sizes.get(partition, 0)
        )
        for partition, nodes in layout.comers.items()
        for node in nodes
    }


def _nodes(state: State, reports: Reports, heard: Mapping[int, _Heard], work: Work) -> list[dict[str, Any]]:
    known = dict(state.map.nodes) if state.map else {}
    known[state.me.id] = state.me
    leads = Counter(each.leader for partition, each in heard.items() if partition != CONTROL)
    settled = [state.map.settled(partition) for partition in state.map.partitions] if state.map else []
    replicas = Counter(node for placement in settled for node in placement.nodes)
    rows = []
    for info in sorted(known.values(), key=lambda info: info.name):
        peer = state.peers.reports.get(info.id)
        own = info.id == state.me.id
        shown = _own_state(state) if own else "down"
        pid = state.pid if own else None
        reasons = first_reasons(state) if own else None
        room = state.room if own else None
        if not own and state.peers.is_up(info.id):
            shown = peer.state if peer else "up"
            pid = peer.pid if peer else None
            reasons = peer.reasons if peer else None
            room = peer.room if peer else None
        rows.append(
            {
                "name": info.name,
                "id": info.id,
                "pid": pid,
                "address": info.address,
                "peer_address": info.peer_address,
                "http_address": info.http_address,
                "state": shown,
                "labels": dict(info.labels),
                "reasons": reasons,
                "clock_ahead_ms": state.clocks.ahead_us("" if own else info.id) // 1000,
                "duty": state.map.state(info.id).value if state.map else None,
                "duty_s": _duty_s(state, info.id),
                "work": work.nodes.get(info.id),
                "leads": leads[info.id],
                "replicas": replicas[info.id],
                "bytes": _bytes(reports[info.id].values()) if info.id in reports else None,
                "room": room,
                "level": info.level,
                "version": RELEASES.get(info.level),
            }
        )
    return rows


def _duty_s(state: State, node: str) -> int | None:
    """Return for how many seconds a node has had its duty, None where it has always had it."""
    since = state.map.since(node) if state.map else None
    return max(0, state.wall_us - (since.timestamp >> COUNTER_BITS)) // 1_000_000 if since else None


def _bytes(rows: Iterable[Sequence[Any]]) -> int | None:
    """Return how large replicas are, as their nodes have told, None where they have not."""
    sizes = [replica.bytes for row in rows if (replica := told(row)) is not None]
    return sum(sizes) if sizes else None


def _members(state: State, partition: int, heard: _Heard) -> list[tuple[str, bool]]:
    """Return the nodes of a partition's members, and whether they vote.

    Who has no replica goes by what the leader tells of its members, and by the map.
    """
    if partition == CONTROL or partition in state.replicas:
        return [(member.node, member.voter) for member in state.membership(partition).members.values()]
    assert state.map is not None
    return [(node, True) for node in dict.fromkeys([*state.map.replica_nodes(partition), *heard.matches])]


def _partition(state: State, partition: int, heard: _Heard, work: Work) -> dict[str, Any]:
    replicas = []
    for node, voter in _members(state, partition, heard):
        row = heard.rows.get(node)
        replicas.append(
            {
                "node": state.name_of(node),
                "role": row[1] if row else "follower" if voter else "learner",
                "match": heard.matches.get(node),
                "applied": row[5] if row else None,
            }
        )
    leading = [heard.rows[heard.leader]] if heard.leader in heard.rows else heard.rows.values()
    return {
        "partition": partition,
        "leader": state.name_of(heard.leader) if heard.leader else None,
        "term": heard.term,
        "commit": heard.commit,
        "replicas": replicas,
        "bytes": max((replica.bytes for row in leading if (replica := told(row)) is not None), default=None),
        "work": work.partitions.get(partition),
    }


def reasons_not_ready(state: State) -> list[str]:
    """Return why this node should get no traffic, a line each."""
    if state.founding is None:
        return rebuff_lines(state) + [f"waiting to found or join a cluster: {line}" for line in state.obstacles]
    lines = [state.joining] if state.joining else []
    if state.draining:
        lines.append("this node is handing its leaderships over, to stop")
    if state.storage_full:
        lines.append("too little free disk space: appends are refused; free some")
    if state.crowded:
        lines.append("too few free file descriptors: new clients are kept out; end idle ones, or raise LimitNOFILE")
    lines += [
        f"partition {repair.partition}: the replica here is under quarantine: {repair.told}"
        for repair in state.repairs.values()
    ]
    leaderless = [
        partition
        for partition in state.replicas
        if not state.leaders.of(partition)[1] and not _is_given_away(state, partition)
    ]
    leaders = {state.leaders.of(partition)[1] for partition in state.replicas} - {"", state.me.id}
    if leaderless or not all(map(state.peers.is_up, leaders)):  # it may hear a leader that does not let it in
        lines += rebuff_lines(state)
    if leaderless and (away := _away(state)):
        lines.append(f"no connection to {away}: see whether they run, and whether the network lets them through")
    lines += [f"partition {partition} has no leader that this node knows of" for partition in leaderless]
    return lines


def _is_given_away(state: State, partition: int) -> bool:
    """Return whether this node's replica has no future here: its group may do without it, and tells it nothing then."""
    return state.map is not None and partition != CONTROL and state.me.id not in state.map.placement(partition).replicas


def _away(state: State) -> str:
    """Return the names of the nodes that are not connected."""
    known = state.map.nodes.values() if state.map else ()
    return ", ".join(sorted(info.name for info in known if info.id != state.me.id and not state.peers.is_up(info.id)))


def first_reasons(state: State) -> list[str]:
    """Return why this node is not ready, as far as others are told."""
    lines = reasons_not_ready(state)
    more = len(lines) - REASONS_TOLD_MAX
    return lines if more <= 0 else [*lines[: REASONS_TOLD_MAX - 1], f"and {more + 1} more"]
