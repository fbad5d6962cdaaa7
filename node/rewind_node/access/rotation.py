"""Guided key rotation: the next step that the status shows, derived from all nodes' reports.

A step is shown only when it is safe. A restarted node listens with the first secret of its file, so every node and
every user's file must know the new secret before that. The old one is dropped only after no node listens with it.

The operator's steps, which `rewind_node.keys.key_file` implements where they change the file, are: add a second secret;
*renew* the users' files; *swap* the secrets, so that the new one is first; *restart* each node; *drop* the old secret.
After each change, the key file is copied to all nodes. Its `revision` increases with each change. Users' files are
renewed twice: first to learn the new key, and at the end to stop trusting the old one.

A node's report names its secrets by their public keys: `listening` is the one that it was started with, and `in_file`
are those now in its key file. `locked` means that its client port is encrypted.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rewind_cluster.access.keys import ClusterKey, fingerprint
from rewind_cluster.control_records import NodeState
from rewind_cluster.status import RotationStep
from rewind_node.access.user_files import UserFiles, named
from rewind_node.keys.keyring import Stage
from rewind_node.state import State
from rewind_node.state.key_usage import AccessReport

Reports = Mapping[str, AccessReport]  # by node ID


class Step(NamedTuple):
    """The next step of a rotation. It has several `lines` only if users are at different stages of it."""

    name: RotationStep
    lines: list[str]


def new_key(reports: Reports) -> str:
    """Return the public key that is being rotated in, "" if no file records one."""
    return max(((report.revision, report.new) for report in reports.values() if report.new), default=(0, ""))[1]


def next_step(state: State, reports: Reports) -> Step | None:
    """Return the next step of a key rotation, or None if none is in progress.

    None is in progress if all nodes that have a key (`keyed`) have the same single secret, and listen with it.
    """
    keyed = {node: report for node, report in reports.items() if report.in_file}
    if all(report.in_file == (report.listening,) for report in keyed.values()) and len(_nodes_by_file(keyed)) <= 1:
        return None
    lost = [node for node, report in keyed.items() if report.locked and report.listening not in report.in_file]
    if lost and len(state.cluster_map.nodes) > 1:
        advice = "copy the file from before, or restart all nodes at once"
        return Step("restore", [f"the key file has lost the secret in use at {_names(state, lost)}: {advice}"])
    if len(_nodes_by_file(keyed)) > 1:
        return Step("copy", [_copy_line(state, keyed)])
    staying = [node for node in state.cluster_map.nodes if state.cluster_map.state(node) is not NodeState.LEAVING]
    if missing := [node for node in staying if node not in reports]:
        line = f"the key rotation waits for a report from {_names(state, missing)}: take no step until then"
        return Step("wait", [line])
    return _step_with_one_file(state, keyed)


def _step_with_one_file(state: State, keyed: Reports) -> Step:
    """Return the next step once all nodes have the same key file: renew users' files, swap, restart, then drop."""
    (in_file,) = _nodes_by_file(keyed)
    new = new_key(keyed)
    behind = [node for node, report in keyed.items() if report.listening != in_file[0]]
    # If a swap was undone, the nodes return to the old secret, so users do not need the new one.
    is_rolled_back = bool(behind) and new in in_file[1:]
    if not is_rolled_back and (lines := UserFiles(state).missing_key_lines([new] if new else in_file)):
        return Step("renew", lines)
    if behind:
        secret = "old secret again" if is_rolled_back else "new secret" if new else "first secret of the key file"
        return Step("restart", [f"restart {_names(state, behind)}, one at a time, to listen with the {secret}"])
    if not new:
        line = (
            "the key file has two secrets, and version 0.2.0 did not record which is new: if --swap has followed "
            "--add, run `rewind-node key FILE --drop`, otherwise --swap"
        )
        return Step("unknown", [line])
    then = "and copy the file to each node"
    if new == in_file[0]:
        line = f"all nodes listen with the new secret ({fingerprint(new)}): run `rewind-node key FILE --drop`, {then}"
        return Step("drop", [line])
    line = f"all nodes and users know the new secret ({fingerprint(new)}): run `rewind-node key FILE --swap`, {then}"
    return Step("swap", [line])


def _nodes_by_file(keyed: Reports) -> dict[tuple[str, ...], list[str]]:
    """Return the nodes that have each version of the key file."""
    files: dict[tuple[str, ...], list[str]] = {}
    for node, report in keyed.items():
        files.setdefault(report.in_file, []).append(node)
    return files


def _copy_line(state: State, keyed: Reports) -> str:
    """Return the advice for nodes whose key files differ. It names the newest file if the revisions identify it."""
    files = list(_nodes_by_file(keyed).values())
    revisions = [max(keyed[node].revision for node in nodes) for nodes in files]
    # A key file of 0.2.0 has no revision, so one with revision 0 may be the newest. It is taken to be
    # the older one only if the highest revision is 1.
    if revisions.count(max(revisions)) > 1 or (0 in revisions and max(revisions) > 1):
        groups = " and ".join(sorted(f"({_names(state, nodes)})" for nodes in files))
        return f"the key file differs between {groups}: copy the one that you changed last to each node"
    newest = files[revisions.index(max(revisions))]
    others = [node for node in keyed if node not in newest]
    return f"the key file differs: copy the newer one from {_names(state, newest)} to {_names(state, others)}"


def _names(state: State, nodes: Sequence[str]) -> str:
    return named(map(state.name_of, nodes))


def restart_blocker(state: State, reports: Reports, keys: Sequence[ClusterKey], *, insecure: bool) -> str:
    """Return why this node could not rejoin its cluster after a restart with these keys, "" if it could.

    A secure cluster requires a key. To dial the nodes that encrypt, this node needs the secrets that they listen with.
    To dial this node, the others need the first of `keys`, which it would listen with.
    """
    is_secure = state.keyring.stage is Stage.SECURE
    if is_secure and not keys and not insecure:
        return "the cluster is secure, and the configuration names no `key`"
    public = [key.clients_port.public for key in keys]
    others = {node: report for node, report in reports.items() if node != state.me.id}
    encrypting = {node: report for node, report in others.items() if report.listening and (report.locked or is_secure)}
    if refusing := [node for node, report in encrypting.items() if report.listening not in public]:
        return f"its key file lacks the secret in use at {_names(state, refusing)}"
    if not keys or (insecure and not is_secure):
        return ""
    unaware = [node for node, report in others.items() if public[0] not in (report.listening, *report.in_file)]
    if not state.keyring.locks_peers and state.map is not None:  # nodes without a key send no reports
        unaware += [node for node in state.map.nodes if node not in reports and state.peers.is_up(node)]
    return f"the first secret of its key file is unknown to {_names(state, unaware)}" if unaware else ""
