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

USERS_MAX = 1000  # and as many tokens: all are in every node's memory
GRANTS_MAX = 64  # grants per user, and contexts per token; a wildcard covers more
KEYS_MAX = 4  # of a user at one time
RETRY_WINDOW_S = 3600  # how long a request can be retried: the longest possible timeout
WHAT_MAX = 500  # characters of a line in `rewind user log`; the record has all grants


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The context of a request: its user, host and time, and the values for any client file that it creates."""

    access: Access
    by: str
    host: str
    now_s: int
    cluster_keys: tuple[str, ...]
    insecure: bool

    def audit_entry(self, what: str) -> AuditEntry:
        """Return the audit entry for the request."""
        return AuditEntry(what[:WHAT_MAX], self.by, self.host)


def access_changes(verb: str, arguments: Mapping[str, Any], occasion: RequestContext) -> list[AccessChange]:
    """Return the changes that do what an administrator asks for, or raise `InvalidArgumentError`."""
    operation = VERBS[verb]
    _, *needed = signature(operation).parameters
    if arguments.keys() != set(needed) or not all(type(value) is str for value in arguments.values()):
        raise InvalidArgumentError(f"{verb!r} takes these texts: {', '.join(needed)}")
    if not CONTEXT_NAME.match(arguments["name"]):
        raise InvalidArgumentError(f"the name {arguments['name']!r} is not 1 to 64 characters of A-Z a-z 0-9 . _ -")
    return operation(occasion, **arguments)


def _add(occasion: RequestContext, name: str, key: str, grants: str) -> list[AccessChange]:
    access = occasion.access
    if name in access.users:
        if access.by_key.get(key) is access.users[name]:
            return []
        raise InvalidArgumentError(f"there is a user {name} already; for a new file: rewind user renew {name}")
    _check_count("users", len(access.users) + 1, USERS_MAX)
    user = User(name, (_key(occasion, name, key),), _grants(grants))
    return _changed(occasion, user, f"added {name}: {_spoken(user.grants)}")


def _grant(occasion: RequestContext, name: str, grants: str) -> list[AccessChange]:
    user, new = _user(occasion, name), _grants(grants)
    user = user._replace(grants=tuple(dict.fromkeys(user.grants + new)))
    return _changed(occasion, user, f"granted {name}: {_spoken(new)}")


def _revoke(occasion: RequestContext, name: str, grants: str) -> list[AccessChange]:
    user, gone = _user(occasion, name), _grants(grants)
    what = f"revoked from {name}: {_spoken(gone)}"
    if (missing := [grant for grant in gone if grant not in user.grants]) and not _was_done(occasion, what):
        raise InvalidArgumentError(f"{name} has no grant `{missing[0]}`; it may {_spoken(user.grants)}")
    return _changed(occasion, user._replace(grants=tuple(each for each in user.grants if each not in gone)), what)


def _renew(occasion: RequestContext, name: str, key: str) -> list[AccessChange]:
    user = _user(occasion, name)
    if occasion.access.by_key.get(key) is user:
        return []
    if len(user.keys) >= KEYS_MAX:
        raise InvalidArgumentError(f"{name} has {KEYS_MAX} keys already; first: rewind user renew {name} --drop-old")
    return _changed(occasion, user._replace(keys=(*user.keys, _key(occasion, name, key))), f"gave {name} a new key")


def _replace(occasion: RequestContext, name: str, key: str) -> list[AccessChange]:
    user = _user(occasion, name)
    what = f"replaced all keys of {name}"
    if user.keys[0].file.key == key and (len(user.keys) == 1 or _was_done(occasion, what)):
        return []
    return _changed(occasion, user._replace(keys=(_key(occasion, name, key),)), what)


def _drop(occasion: RequestContext, name: str, keys: str) -> list[AccessChange]:
    user = _user(occasion, name)
    left = tuple(each for each in user.keys if each.file.key not in _items(keys))
    if not left:
        raise InvalidArgumentError(f"{name} would have no key left; to end it: rewind user remove {name}")
    return _changed(occasion, user._replace(keys=left), f"dropped {len(user.keys) - len(left)} of the keys of {name}")


def _remove(occasion: RequestContext, name: str) -> list[AccessChange]:
    what = f"removed {name}"
    if name not in occasion.access.users and _was_done(occasion, what):
        return []
    return _changed(occasion, User(_user(occasion, name).name, (), ()), what)


def _add_token(occasion: RequestContext, name: str, digest: str, contexts: str) -> list[AccessChange]:
    if not is_key(digest):
        raise InvalidArgumentError("a token's digest is not 64 hexadecimal digits")
    tokens = occasion.access.tokens
    token = Token(name, bytes.fromhex(digest), tuple(map(check_pattern, _items(contexts))))
    if tokens.get(name) == token:
        return []
    if name in tokens:
        raise InvalidArgumentError(f"there is a token {name} already; choose another name, or remove that one")
    _check_count("tokens", len(tokens) + 1, USERS_MAX)
    _check_count("contexts", len(token.contexts), GRANTS_MAX)
    return [TokenChange(token, occasion.audit_entry(f"added the token {name}: reads {contexts or 'no events'}"))]


def _remove_token(occasion: RequestContext, name: str) -> list[AccessChange]:
    what = f"removed the token {name}"
    if name not in occasion.access.tokens:
        if _was_done(occasion, what):
            return []
        raise InvalidArgumentError(f"there is no token {name}; see: rewind token list")
    return [TokenChange(Token(name, b"", ()), occasion.audit_entry(what))]


def _changed(occasion: RequestContext, user: User, what: str) -> list[AccessChange]:
    _check_count("grants", len(user.grants), GRANTS_MAX)
    return [] if occasion.access.users.get(user.name) == user else [UserChange(user, occasion.audit_entry(what))]


def _was_done(occasion: RequestContext, what: str) -> bool:
    """Return whether the same was done recently, so that this request may be a retry after a lost answer.

    A retry can come from another source address, and after other administrators' changes.
    """
    since_us = (occasion.now_s - RETRY_WINDOW_S) * 1_000_000
    recent = takewhile(lambda entry: microseconds(entry[0]) >= since_us, reversed(occasion.access.audit_entries))
    return any(audit_entry.what == what[:WHAT_MAX] for _, audit_entry in recent)


def _user(occasion: RequestContext, name: str) -> User:
    if name not in occasion.access.users:
        raise InvalidArgumentError(f"there is no user {name}; see: rewind user list")
    return occasion.access.users[name]


def _key(occasion: RequestContext, name: str, key: str) -> UserKey:
    if not is_key(key) or key in occasion.access.by_key:
        raise InvalidArgumentError("a user's key must be 64 hexadecimal digits, and new to the cluster")
    return UserKey(ClientFile(name, key, occasion.cluster_keys, occasion.insecure), occasion.now_s)


def _items(text: str) -> list[str]:
    return list(dict.fromkeys(text.split(","))) if text else []


def _grants(text: str) -> tuple[Grant, ...]:
    return tuple(map(Grant.parse, _items(text)))


def _spoken(grants: Iterable[Grant]) -> str:
    return ", ".join(map(str, grants)) or "do nothing"


def _check_count(what: str, count: int, most: int) -> None:
    if count > most:
        raise InvalidArgumentError(f"{count} {what} are over the limit of {most}; remove some first")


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
