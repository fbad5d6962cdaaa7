"""The permission table: the permission that each client message requires. A message without a row is refused.

If a user has no permission in a context, a denial reveals neither its name nor whether it exists.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from rewind_cluster.access.grants import BACKUP, EVERYTHING, SHOWN_MAX, Permission, gives_any_permission
from rewind_cluster.access.users import User
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.protocol import client_messages as plain
from rewind_cluster.protocol import group_messages as groups
from rewind_cluster.protocol import ranges, usage
from rewind_cluster.protocol.client_messages import Code
from rewind_node.partition.deletion.contexts import missing_context_error

Denial = tuple[Code, str]
Check = Callable[[User, ClusterMap, Any], Denial | None]

_VERBS = {
    Permission.READ: "read",
    Permission.APPEND: "append to",
    Permission.CONSUME: "consume",
    Permission.ADMINISTER: "administer",
}


def _anybody(_user: User, _map: ClusterMap, _message: Any) -> None:
    """Allow every user: the reply contains only what the user may see."""


def _administrator(user: User, _map: ClusterMap, _message: Any) -> Denial | None:
    return None if EVERYTHING in user.grants else _denied(user, "may not administer the cluster", "--administer '*'")


def _backup(user: User, _map: ClusterMap, _message: Any) -> Denial | None:
    if BACKUP in user.grants or EVERYTHING in user.grants:
        return None
    return _denied(user, "may not back up the cluster", "--backup")


def _writer(user: User, _map: ClusterMap, _message: Any) -> Denial | None:
    """Deny a session, which belongs to no context, to a user who may not append to any context."""
    if any(grant.includes(Permission.APPEND) for grant in user.grants):
        return None
    return _denied(user, "may not append", "--append CONTEXT")


def _session_opener(user: User, cluster_map: ClusterMap, message: plain.OpenSession) -> Denial | None:
    """Check the context that the session is first used for or, if that is unknown, that the user may append at all."""
    check = _APPEND if message.context in cluster_map.contexts else _writer
    return check(user, cluster_map, message)


def _any_permission(user: User, _map: ClusterMap, message: Any) -> Denial | None:
    name = message.name[:SHOWN_MAX]
    return (
        None if gives_any_permission(user.grants, name) else _denied(user, f"has no right in {name}", f"--read {name}")
    )


def _administer_named(user: User, _map: ClusterMap, message: Any) -> Denial | None:
    return _deny_unless_granted(user, (Permission.ADMINISTER,), message.name[:SHOWN_MAX], "")


def _in_context(
    permissions: tuple[Permission, ...], user: User, cluster_map: ClusterMap, message: Any
) -> Denial | None:
    """Return the denial if a user has none of these permissions in the context whose number a message gives.

    If the context is missing, only a user who has such a permission in some context is told so.
    """
    context = cluster_map.contexts.get(message.context)
    if context is not None and gives_any_permission(user.grants, context.name):
        return _deny_unless_granted(
            user, permissions, context.name, message.group[:SHOWN_MAX] if Permission.CONSUME in permissions else ""
        )
    if context is None and any(grant.includes(permission) for grant in user.grants for permission in permissions):
        return missing_context_error(cluster_map, message.context)
    return _denied(user, "has no right in this context", f"--{permissions[0]} CONTEXT")


def _deny_unless_granted(user: User, permissions: tuple[Permission, ...], context: str, group: str) -> Denial | None:
    """Return the denial if a user has none of these permissions in a context."""
    for grant in user.grants:
        for permission in permissions:
            if grant.allows(permission, context, group):
                return None
    verb, name = _VERBS[permissions[0]], f"{context}/{group}" if permissions[0] is Permission.CONSUME else context
    # The denial mentions what the user may do in the context, as in "may read orders, not append to it".
    held = [
        each
        for each in (Permission.READ, Permission.APPEND)
        if any(grant.allows(each, context) for grant in user.grants)
    ]
    may = f"may {' and '.join(_VERBS[each] for each in held)} {context}, not {verb} {name if group else 'it'}"
    return _denied(user, may if held else f"may not {verb} {name}", f"--{permissions[0]} {name}")


def _denied(user: User, what: str, flag: str) -> Denial:
    return Code.ACCESS_DENIED, f"{user.name} {what}: rewind user grant {user.name} {flag}"


def _cut(user: User, cluster_map: ClusterMap, message: ranges.Cut) -> Denial | None:
    # Two context numbers are special. `DELETIONS` asks for the progress of deletions, which every user may see.
    # `WHOLE_LOG` asks for log indexes, as a backup does.
    if message.context == ranges.DELETIONS:
        return None
    check = _backup if message.context == ranges.WHOLE_LOG else _READ
    return check(user, cluster_map, message)


_READ = partial(_in_context, (Permission.READ,))
_APPEND = partial(_in_context, (Permission.APPEND,))
_READ_OR_APPEND = partial(_in_context, (Permission.READ, Permission.APPEND))
_CONSUME = partial(_in_context, (Permission.CONSUME,))
_ADMINISTER = partial(_in_context, (Permission.ADMINISTER,))

CHECKS: dict[type[Any], Check] = {
    plain.Ping: _anybody,
    plain.GetMap: _anybody,
    plain.GetStatus: _anybody,
    plain.ListContexts: _anybody,
    usage.GetUsage: _anybody,
    plain.FindContext: _any_permission,
    plain.CreateContext: _administer_named,
    plain.DeleteContext: _administer_named,
    plain.SetRetention: _administer_named,
    plain.Operate: _administrator,
    plain.ReadLog: _backup,
    plain.NoteBackup: _backup,
    plain.OpenSession: _session_opener,
    plain.AppendBatch: _APPEND,
    plain.GetVersion: _READ_OR_APPEND,
    plain.ReadStream: _READ,
    plain.ListStreams: _READ,
    ranges.ReadAll: _READ,
    ranges.GetPosition: _READ,
    ranges.FindTime: _READ,
    ranges.Cut: _cut,
    ranges.GetMarks: _READ_OR_APPEND,
    ranges.Subscribe: _READ,
    ranges.Consumed: _anybody,  # this and `Unsubscribe` only affect the connection's own subscriptions
    ranges.Unsubscribe: _anybody,
    groups.AttendGroup: _CONSUME,
    groups.ClaimGroup: _CONSUME,
    groups.SettleGroup: _CONSUME,
    groups.ListGroups: _READ,
    groups.ListParked: _READ,
    groups.ResetGroup: _ADMINISTER,
    groups.DeleteGroup: _ADMINISTER,
    groups.ReplayParked: _ADMINISTER,
}
