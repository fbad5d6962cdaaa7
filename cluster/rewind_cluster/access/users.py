"""Users and tokens as partition 0 holds them, from level 3 on: its records, and the state that they lead to.

Nothing here is secret: of a user's key there is the public half, of a token its digest. Each record holds the whole of
its user or token as it is from then on, and who asked for that.
"""

from collections import deque
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, NamedTuple

import msgspec

from rewind_cluster.access.grants import Grant, fits
from rewind_cluster.errors import ProtocolError
from rewind_cluster.records import RecordKind

ADMINISTRATOR = "(administrator)"  # who holds the cluster key; no user can have this name
SERVERS_REPORTED_MAX = 9  # of a file; nodes pass them on to each other every second, for every key in use
ADDRESS_MAX = 260  # characters of one of them: the longest host name, and a port
DEEDS_MAX = 10_000  # the latest, kept in memory for `rewind user log`; the log has all


class AuditEntry(NamedTuple):
    """What was asked for, by which user, from which host."""

    what: str
    by: str
    host: str


class ClientFile(msgspec.Struct, frozen=True, array_like=True):
    """What a client's file holds but its secret. In `Hello` it is the client's word, and proves nothing."""

    user: str
    key: str
    cluster_keys: tuple[str, ...]
    insecure: bool


class LoadedFile(ClientFile, frozen=True):
    """A file as a client reports it in `Hello`, with the first of its `servers`; None from clients of 0.2.0."""

    servers: tuple[str, ...] | None = None


class UserKey(NamedTuple):
    """One key of a user: the file that was written for it, and when, in seconds since the epoch."""

    file: ClientFile
    made_s: int


class User(NamedTuple):
    """A user. `keys`: the oldest first. One without keys has been removed."""

    name: str
    keys: tuple[UserKey, ...]
    grants: tuple[Grant, ...]


class Token(NamedTuple):
    """What lets a browser or Prometheus in over HTTP. One without a digest has been removed."""

    name: str
    digest: bytes
    contexts: tuple[str, ...]

    def may_read(self, context: str) -> bool:
        """Return whether it shows the events of a context."""
        return any(fits(pattern, context) for pattern in self.contexts)


def token_digest(text: str) -> bytes:
    """Return what the cluster knows a token by. Tokens are drawn at random, so a quick hash is enough."""
    return sha256(text.encode(errors="replace")).digest()


class UserChange(NamedTuple):
    """A user was added, changed or removed."""

    user: User
    deed: AuditEntry


class TokenChange(NamedTuple):
    """A token was added or removed."""

    token: Token
    deed: AuditEntry


class SecureChange(NamedTuple):
    """From here on no node dials another without encryption; or, where that is taken back, they may again."""

    secure: bool
    deed: AuditEntry


AccessChange = UserChange | TokenChange | SecureChange

ACCESS_KINDS: dict[type[Any], RecordKind] = {
    UserChange: RecordKind.USER,
    TokenChange: RecordKind.TOKEN,
    SecureChange: RecordKind.SECURE,
}


def unpack_access_change(kind: int, payload: Sequence[Any]) -> AccessChange | None:
    """Return the change in a record's payload, None for a record of another kind, or raise `ProtocolError`."""
    made = next((made for made, its_kind in ACCESS_KINDS.items() if its_kind == kind), None)
    try:
        return None if made is None else msgspec.convert(payload[: len(made._fields)], made)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"a record about users has another shape: {error}") from error


class Access:
    """Who may come in. `index`: of the last record about it. `secure` is None until a record has said it."""

    def __init__(self) -> None:
        self.index = 0
        self.secure: bool | None = None
        self.users: dict[str, User] = {}
        self.by_key: dict[str, User] = {}
        self.servers: dict[str, tuple[str, ...]] = {}  # by key: the addresses that were written into its file
        self.tokens: dict[str, Token] = {}
        self.deeds: deque[tuple[int, AuditEntry]] = deque(maxlen=DEEDS_MAX)  # each with its timestamp

    def apply(self, index: int, timestamp: int, change: AccessChange, servers: tuple[str, ...] = ()) -> None:
        """Apply one change. `servers`: the addresses that a user's file gets at this point of the log."""
        self.index = index
        self.deeds.append((timestamp, change.deed))
        match change:
            case UserChange(user):
                before = self.users.pop(user.name, None)
                written = {}
                for key in before.keys if before else ():
                    self.by_key.pop(key.file.key, None)
                    written[key.file.key] = self.servers.pop(key.file.key, servers)
                for key in user.keys:
                    self.users[user.name] = self.by_key[key.file.key] = user
                    self.servers[key.file.key] = written.get(key.file.key, servers)
            case TokenChange(token) if token.digest:
                self.tokens[token.name] = token
            case TokenChange(token):
                self.tokens.pop(token.name, None)
            case SecureChange(secure):
                self.secure = secure
