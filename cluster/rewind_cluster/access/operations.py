"""User and token operations (`Operate` requests), translated into changes of the cluster map.

| verb | arguments |
|---|---|
| `user add` | `name`, `key`, `grants` |
| `user grant`, `user revoke` | `name`, `grants` |
| `user renew`, `user replace` | `name`, `key`: added to the user's other keys, or replacing them |
| `user drop` | `name`, `keys` |
| `user remove`, `token remove` | `name` |
| `token add` | `name`, `digest`, `contexts` |

All arguments are strings; lists are comma-separated. Each operation is idempotent, because a client retries after a
change of leader. An impossible one raises `InvalidArgumentError`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from inspect import signature
from itertools import takewhile
from typing import Any

from rewind_cluster.access.grants import Grant, check_pattern
from rewind_cluster.access.keys import is_key
from rewind_cluster.access.users import (
    Access,
    AccessChange,
    AuditEntry,
    ClientFile,
    Token,
    TokenChange,
    User,
    UserChange,
    UserKey,
)
from rewind_cluster.clock import microseconds
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.names import CONTEXT_NAME

USERS_MAX = 1000  # Also the limit for tokens. Every node keeps all users and tokens in memory.
GRANTS_MAX = 64  # Grants per user, and contexts per token. A wildcard covers more.
KEYS_MAX = 4  # Keys per user.
RETRY_WINDOW_S = 3600  # A request can be retried for this long, which is the longest possible timeout.
AUDIT_TEXT_MAX = 500  # Characters of a line in `rewind user log`. The record itself has all grants.


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The current users, the request's user (`by`), host and time, and the values for a new credentials file."""

    access: Access
    by: str
    host: str
    now_s: int
    cluster_keys: tuple[str, ...]
    insecure: bool

    def audit_entry(self, what: str) -> AuditEntry:
        """Return the audit entry for the request."""
        return AuditEntry(what[:AUDIT_TEXT_MAX], self.by, self.host)


def access_changes(verb: str, arguments: Mapping[str, Any], request: RequestContext) -> list[AccessChange]:
    """Return the changes that do what an administrator asks for, or raise `InvalidArgumentError`."""
    operation = VERBS[verb]
    _, *needed = signature(operation).parameters  # A verb's arguments are its function's parameters after `request`.
    if arguments.keys() != set(needed) or not all(type(value) is str for value in arguments.values()):
        raise InvalidArgumentError(f"{verb!r} takes these texts: {', '.join(needed)}")
    if not CONTEXT_NAME.match(arguments["name"]):
        raise InvalidArgumentError(f"the name {arguments['name']!r} is not 1 to 64 characters of A-Z a-z 0-9 . _ -")
    return operation(request, **arguments)


def _add(request: RequestContext, name: str, key: str, grants: str) -> list[AccessChange]:
    access = request.access
    if name in access.users:
        if access.by_key.get(key) is access.users[name]:
            return []
        raise InvalidArgumentError(f"there is a user {name} already; for a new file: rewind user renew {name}")
    _check_count("users", len(access.users) + 1, USERS_MAX)
    user = User(name, (_new_key(request, name, key),), _grants(grants))
    return _changed(request, user, f"added {name}: {_format_grants(user.grants)}")


def _grant(request: RequestContext, name: str, grants: str) -> list[AccessChange]:
    user, new = _user(request, name), _grants(grants)
    user = user._replace(grants=tuple(dict.fromkeys(user.grants + new)))
    return _changed(request, user, f"granted {name}: {_format_grants(new)}")


def _revoke(request: RequestContext, name: str, grants: str) -> list[AccessChange]:
    user, revoked = _user(request, name), _grants(grants)
    what = f"revoked from {name}: {_format_grants(revoked)}"
    if (missing := [grant for grant in revoked if grant not in user.grants]) and not _was_done_recently(request, what):
        raise InvalidArgumentError(f"{name} has no grant `{missing[0]}`; it may {_format_grants(user.grants)}")
    return _changed(request, user._replace(grants=tuple(each for each in user.grants if each not in revoked)), what)


def _renew(request: RequestContext, name: str, key: str) -> list[AccessChange]:
    user = _user(request, name)
    if request.access.by_key.get(key) is user:
        return []
    if len(user.keys) >= KEYS_MAX:
        raise InvalidArgumentError(f"{name} has {KEYS_MAX} keys already; first: rewind user renew {name} --drop-old")
    return _changed(request, user._replace(keys=(*user.keys, _new_key(request, name, key))), f"gave {name} a new key")


def _replace(request: RequestContext, name: str, key: str) -> list[AccessChange]:
    user = _user(request, name)
    what = f"replaced all keys of {name}"
    if user.keys[0].file.key == key and (len(user.keys) == 1 or _was_done_recently(request, what)):
        return []
    return _changed(request, user._replace(keys=(_new_key(request, name, key),)), what)


def _drop(request: RequestContext, name: str, keys: str) -> list[AccessChange]:
    user = _user(request, name)
    remaining = tuple(each for each in user.keys if each.file.key not in _items(keys))
    if not remaining:
        raise InvalidArgumentError(f"{name} would have no key left; to end it: rewind user remove {name}")
    return _changed(
        request, user._replace(keys=remaining), f"dropped {len(user.keys) - len(remaining)} of the keys of {name}"
    )


def _remove(request: RequestContext, name: str) -> list[AccessChange]:
    what = f"removed {name}"
    if name not in request.access.users and _was_done_recently(request, what):
        return []
    return _changed(request, User(_user(request, name).name, (), ()), what)  # A user without keys is removed.


def _add_token(request: RequestContext, name: str, digest: str, contexts: str) -> list[AccessChange]:
    if not is_key(digest):
        raise InvalidArgumentError("a token's digest is not 64 hexadecimal digits")
    tokens = request.access.tokens
    token = Token(name, bytes.fromhex(digest), tuple(map(check_pattern, _items(contexts))))
    if tokens.get(name) == token:
        return []
    if name in tokens:
        raise InvalidArgumentError(f"there is a token {name} already; choose another name, or remove that one")
    _check_count("tokens", len(tokens) + 1, USERS_MAX)
    _check_count("contexts", len(token.contexts), GRANTS_MAX)
    return [TokenChange(token, request.audit_entry(f"added the token {name}: reads {contexts or 'no events'}"))]


def _remove_token(request: RequestContext, name: str) -> list[AccessChange]:
    what = f"removed the token {name}"
    if name not in request.access.tokens:
        if _was_done_recently(request, what):
            return []
        raise InvalidArgumentError(f"there is no token {name}; see: rewind token list")
    return [TokenChange(Token(name, b"", ()), request.audit_entry(what))]  # A token without a digest is removed.


def _changed(request: RequestContext, user: User, what: str) -> list[AccessChange]:
    """Return the change that stores `user` with the audit text `what`, or none if the user is unchanged."""
    _check_count("grants", len(user.grants), GRANTS_MAX)
    return [] if request.access.users.get(user.name) == user else [UserChange(user, request.audit_entry(what))]


def _was_done_recently(request: RequestContext, what: str) -> bool:
    """Return whether the audit log has `what` recently, so that this request may be a retry after a lost answer.

    A retry can come from another source address, and after other administrators' changes.
    """
    since_us = (request.now_s - RETRY_WINDOW_S) * 1_000_000
    recent = takewhile(lambda entry: microseconds(entry[0]) >= since_us, reversed(request.access.audit_entries))
    return any(audit_entry.what == what[:AUDIT_TEXT_MAX] for _, audit_entry in recent)


def _user(request: RequestContext, name: str) -> User:
    if name not in request.access.users:
        raise InvalidArgumentError(f"there is no user {name}; see: rewind user list")
    return request.access.users[name]


def _new_key(request: RequestContext, name: str, key: str) -> UserKey:
    if not is_key(key) or key in request.access.by_key:
        raise InvalidArgumentError("a user's key must be 64 hexadecimal digits, and new to the cluster")
    return UserKey(ClientFile(name, key, request.cluster_keys, request.insecure), request.now_s)


def _items(text: str) -> list[str]:
    return list(dict.fromkeys(text.split(","))) if text else []


def _grants(text: str) -> tuple[Grant, ...]:
    return tuple(map(Grant.parse, _items(text)))


def _format_grants(grants: Iterable[Grant]) -> str:
    return ", ".join(map(str, grants)) or "do nothing"


def _check_count(what: str, count: int, maximum: int) -> None:
    if count > maximum:
        raise InvalidArgumentError(f"{count} {what} are over the limit of {maximum}; remove some first")


VERBS: dict[str, Callable[..., list[AccessChange]]] = {
    "user add": _add,
    "user grant": _grant,
    "user revoke": _revoke,
    "user renew": _renew,
    "user replace": _replace,
    "user drop": _drop,
    "user remove": _remove,
    "token add": _add_token,
    "token remove": _remove_token,
}
