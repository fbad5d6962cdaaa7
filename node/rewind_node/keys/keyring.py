"""A node's keys, and what follows from them: which of its ports are locked, who is let in, how others are dialled.

| the node has | clients' port | peers' port | it dials |
|---|---|---|---|
| no key | open | open | plain |
| a key and `insecure` | open | open; locked once the cluster is secure | both ways; then encrypted only |
| a key | locked | locked | the same; encrypted only if it has never been insecure |

How far the cluster has come is noted in the store, for ports are bound before the map is read. So nobody on the line
can talk a node into dialling plain by keeping the map from it.
"""

from collections.abc import Sequence
from enum import Enum

from rewind_cluster.access.dialling import Curve, HandshakeFailure, Way
from rewind_cluster.access.grants import EVERYTHING
from rewind_cluster.access.keys import ClusterKey
from rewind_cluster.access.users import ADMINISTRATOR, Access, User
from rewind_node.base.exits import UsageError
from rewind_node.storage.store import Store

STAGE_KEY = "security"
KEY_HOLDER = User(ADMINISTRATOR, (), (EVERYTHING,))


class Stage(Enum):
    """What a node knows of its cluster's way to being secure."""

    OPEN = b""
    BORN_LOCKED = b"locked"  # this node has begun with a key alone, and the map has said nothing yet
    SECURE = b"secure"


class Keyring:
    """Shared by a node's core and its sockets. `access`: the users, once the node has a map."""

    def __init__(self, keys: Sequence[ClusterKey] = (), *, insecure: bool = False, stage: Stage = Stage.OPEN) -> None:
        self.keys = tuple(keys)
        self.listening = keys[0] if keys else None  # until the node ends: a port's key cannot be changed
        self.stage = stage
        self.locks_clients = bool(keys) and not insecure
        self.locks_peers = self.locks_clients or (bool(keys) and stage is Stage.SECURE)
        self.access: Access | None = None
        self.access_is_current = False  # else a key that it lacks may be one that this node has not read of yet
        self.rebuffs: dict[str, HandshakeFailure] = {}  # why other nodes' addresses do not let this one in
        self.file_trouble = ""
        self.new = ""  # these two as in `KeyFileContents`
        self.revision = 0
        self.certificate_expires_s: int | None = None  # of HTTP, in seconds since the epoch

    @classmethod
    def load(cls, store: Store, keys: Sequence[ClusterKey], *, insecure: bool, is_new: bool) -> "Keyring":
        """Return the keyring of a node that starts, or raise `UsageError`. `is_new`: it belongs to no cluster yet."""
        stage = Stage(store.node_value(STAGE_KEY) or b"")
        if stage is Stage.SECURE and not keys and not insecure:
            raise UsageError("this node's cluster is secure: give --key FILE, with the key that the other nodes have")
        keyring = cls(keys, insecure=insecure, stage=stage)
        if stage is not Stage.SECURE and (is_new or not keyring.locks_clients):
            keyring.note(store, Stage.BORN_LOCKED if keyring.locks_clients else Stage.OPEN)
        return keyring

    def note(self, store: Store, stage: Stage) -> None:
        """Go on at another stage, also after a restart."""
        if stage is not self.stage:
            self.stage = stage
            store.put_node_value(STAGE_KEY, stage.value)

    @property
    def known(self) -> tuple[ClusterKey, ...]:
        """The keys that hold: the file's, and the one that locks this node's ports even if the file has lost it."""
        if self.listening is None or self.listening in self.keys or not self.locks_peers:
            return self.keys
        return (*self.keys, self.listening)

    @property
    def public(self) -> tuple[str, ...]:
        """The keys that a client's file needs."""
        return tuple(key.clients_port.public for key in self.known)

    def ways(self) -> list[Way]:
        """Return how other nodes may be dialled, the likeliest first."""
        encrypted: list[Way] = [Curve(key.peers_port.public, key.node) for key in self.known]
        if encrypted and self.stage is not Stage.OPEN:
            return encrypted
        return [*encrypted, None] if self.locks_peers else [None, *encrypted]

    def user_of(self, key: str) -> User | None:
        """Return whose a client's public key is, None if it is nobody's."""
        if any(key == known.administrator.public for known in self.known):
            return KEY_HOLDER
        return self.access.by_key.get(key) if self.access else None
