"""What operators are told of keys and users: lines of the status, and the rows of `rewind user list`."""

from collections.abc import Iterator, Sequence
from typing import Any

from rewind_cluster.access.dialling import Rebuff
from rewind_cluster.access.grants import EVERYTHING, Right
from rewind_cluster.access.users import ClientFile, User, UserKey
from rewind_cluster.status import Status
from rewind_node.access.sightings import AccessReport
from rewind_node.state import State

NAMED_MAX = 10  # in one line
LATELY_S = 3  # nodes report each second: connections that were counted longer ago may be gone

_REBUFFS = {
    Rebuff.WANTS_KEY: "{address} wants the cluster key, and {name} has none: copy cluster.key from there, give --key",
    Rebuff.OTHER_KEY: "{name} has another cluster key than {address}: copy cluster.key from there",
    Rebuff.PLAIN: "{address} does not encrypt, and {name} wants it: give that node --key, without --insecure",
    Rebuff.FOREIGN: "{address} is no node: something answers there that speaks no ZeroMQ; check the address",
}


def rebuff_lines(state: State) -> list[str]:
    """Return why other nodes' addresses do not let this one in."""
    rebuffs = state.keyring.rebuffs
    return [_REBUFFS[rebuffs[address]].format(address=address, name=state.me.name) for address in sorted(rebuffs)]


def current_reports(state: State) -> dict[str, AccessReport]:
    """Return the word of each node that is up, by ID; not what it has said before a restart."""
    reports = {state.me.id: state.sightings.own} if state.sightings.own else {}
    for node, heard in state.sightings.heard.items():
        link = state.peers.link_to(node)
        if link is not None and link.nonce == heard.nonce:
            reports[node] = heard.report
    return reports


def security_lines(state: State) -> list[str]:
    """Return what is left to do on the way to a secure cluster, or to another key. None of it holds a restart up."""
    reports = current_reports(state)
    if state.map is None or not any(report.in_file for report in reports.values()):
        return []
    return [*_of_going_over(state, reports), *_of_nodes_keys(state, reports), *_of_files(state)]


def _of_going_over(state: State, reports: dict[str, AccessReport]) -> Iterator[str]:
    assert state.map is not None
    head = "not secure" if state.map.access.secure else "not secure yet"
    most = max(reports.values(), key=lambda report: report.keyless)  # each client connects to all nodes
    if most.keyless:
        yield f"{head}: {most.keyless} of {most.clients} clients have no credentials: {', '.join(most.keyless_named)}"
    if unlocked := [state.name_of(node) for node, report in reports.items() if report.in_file and not report.locked]:
        yield f"{head}: everybody is let in at {_named(unlocked)}: take `insecure` out"
    keyed = {node for node, report in reports.items() if report.in_file}
    if not state.map.access.secure and (others := [state.name_of(node) for node in state.map.nodes.keys() - keyed]):
        yield f"{head}: no key is known of {_named(others)}: start each node with one"


def _of_nodes_keys(state: State, reports: dict[str, AccessReport]) -> Iterator[str]:
    keyed = {state.name_of(node): report for node, report in reports.items() if report.in_file}
    own = keyed.get(state.me.name)
    if own and (others := [name for name, report in keyed.items() if report.in_file != own.in_file]):
        yield f"the key file of {state.me.name} differs from that of {_named(others)}: copy the newer one to each node"
    if lost := [name for name, report in keyed.items() if report.locked and report.listening not in report.in_file]:
        way_out = "copy the file from before, or restart all nodes at once"
        yield f"the key file has lost the secret in use at {_named(lost)}: {way_out}"
    elif behind := [name for name, report in keyed.items() if report.listening != report.in_file[0]]:
        yield f"restart {_named(behind)}, one at a time, to listen with the first secret of the key file"
    elif own and len(own.in_file) > 1:
        yield "the key file has two secrets: go on with `rewind-node key FILE --swap`, or end with --drop"


def _of_files(state: State) -> Iterator[str]:
    assert state.map is not None
    access, public = state.map.access, set(state.keyring.public)
    files = [(user.name, _file(state, key)) for user in access.users.values() for key in user.keys]
    if lacking := [name for name, file in files if public - set(file.cluster_keys)]:
        yield f"files of {_named(lacking)} lack the new cluster key: rewind user renew NAME, later with --drop-old"
    if public and (stale := [name for name, file in files if set(file.cluster_keys) - public]):
        yield f"files of {_named(stale)} still trust a dropped cluster key: rewind user renew NAME, then --drop-old"
    if access.secure and (plain := [name for name, file in files if file.insecure]):
        yield f"files of {_named(plain)} still allow plain connections: take `insecure = true` out, and restart"


def _file(state: State, key: UserKey) -> ClientFile:
    """Return what a key's file held when it was last in use, else when it was written."""
    return next((each.file for each in state.sightings.of(key.file.key) if each.file), key.file)


def key_attention(state: State) -> list[str]:
    """Return what needs attention: nodes that do not let this one in, a key file that is lost, keys that are old."""
    if state.map is None:
        return []
    lines = rebuff_lines(state)
    lines += [
        f"node {state.name_of(node)} would not start again: {report.file_trouble}"
        for node, report in current_reports(state).items()
        if report.file_trouble
    ]
    if (age_us := state.map.settings.key_age_us) is not None:
        users = state.map.access.users.values()
        if old := [user.name for user in users if user.keys[0].made_s * 1_000_000 < state.wall_us - age_us]:
            lines.append(f"keys of {_named(old)} are older than key-age: rewind user renew NAME, later with --drop-old")
    return lines


def _named(names: Sequence[str]) -> str:
    distinct = sorted(set(names))
    more = f" and {len(distinct) - NAMED_MAX} more" if len(distinct) > NAMED_MAX else ""
    return ", ".join(distinct[:NAMED_MAX]) + more


def status_for(user: User | None, status: Status) -> Status:
    """Return a status without what a user has no right to see."""
    if user is None or EVERYTHING in user.grants:
        return status
    groups = [row for row in status["groups"] if any(each.allows(Right.READ, row["context"]) for each in user.grants)]
    return {**status, "groups": groups, "security": []}


def user_rows(state: State) -> list[dict[str, Any]]:
    """Return all users, with when each of their keys was last seen."""
    assert state.map is not None
    return [
        {"user": name, "grants": list(map(str, user.grants)), "keys": [_key_row(state, key) for key in user.keys]}
        for name, user in sorted(state.map.access.users.items())
    ]


def _key_row(state: State, key: UserKey) -> dict[str, Any]:
    now_s, seen = state.wall_us // 1_000_000, state.sightings.of(key.file.key)
    return {
        "key": key.file.key,
        "age_s": max(0, now_s - key.made_s),
        "seen_ago_s": max(0, now_s - seen[0].seen_s) if seen else None,
        "connections": sum(each.connections for each in seen if now_s - each.seen_s <= LATELY_S),
        "host": seen[0].host if seen else None,
    }
