"""A node's keyring, which decides which ports are encrypted, which clients are admitted, and how peers are dialled.

| the node has | client port | peer port | it dials |
|---|---|---|---|
| no key | open | open | plain |
| a key and `insecure` | open | open; encrypted once the cluster is secure | both ways; then encrypted only |
| a key | encrypted | encrypted | as in the row above, but encrypted only if it has never run `insecure` |

A cluster is *secure* once partition 0 has recorded that all nodes encrypt their ports. Until then a node may dial
"both ways": it tries plain and encrypted connections.

The cluster's security stage is persisted in the store, because ports are bound before the map is read. An attacker on
the network therefore cannot downgrade a node to plain connections by withholding the map.
"""

from collections.abc import Sequence
from enum import Enum

from rewind_cluster.access.dialling import Curve, HandshakeFailure, Mechanism
from rewind_cluster.access.grants import EVERYTHING
from rewind_cluster.access.keys import ClusterKey
from rewind_cluster.access.users import ADMINISTRATOR, Access, User
from rewind_node.exits import UsageError
from rewind_node.storage.log.store import NodeStore

STAGE_KEY = "security"
KEY_HOLDER = User(ADMINISTRATOR, (), (EVERYTHING,))


class Stage(Enum):
    """The cluster's stage of security, as far as this node knows."""

    OPEN = b""
    BORN_LOCKED = b"locked"  # first started with a key and without `insecure`; the map has not confirmed it yet
    SECURE = b"secure"


class Keyring:
    """The keys of a node, shared by its core and its sockets.

    A port is *locked* if it is encrypted. `access` holds the users, once the node has a map.
    """

    def __init__(self, keys: Sequence[ClusterKey] = (), *, insecure: bool = False, stage: Stage = Stage.OPEN) -> None:
        self.keys = tuple(keys)
        self.listening = keys[0] if keys else None  # the key of the ports, which cannot change until the node exits
        self.stage = stage
        self.locks_clients = bool(keys) and not insecure
        self.locks_peers = self.locks_clients or (bool(keys) and stage is Stage.SECURE)
        self.access: Access | None = None
        self.access_is_current = False  # if False, an unknown key can be in a record that is not applied yet
        self.handshake_failures: dict[str, HandshakeFailure] = {}  # by peer address
        self.file_error = ""
        self.new = ""  # for `new` and `revision`, see `KeyFileContents`
        self.revision = 0
        self.certificate_expires_s: int | None = None  # the HTTP certificate's expiry, in seconds since the epoch

    @classmethod
    def load(cls, store: NodeStore, keys: Sequence[ClusterKey], *, insecure: bool, is_new: bool) -> Keyring:
        """Return the keyring of a node that starts, or raise `UsageError`. `is_new`: it belongs to no cluster yet."""
        stage = Stage(store.node_value(STAGE_KEY) or b"")
        if stage is Stage.SECURE and not keys and not insecure:
            raise UsageError("this node's cluster is secure: give --key FILE, with the key that the other nodes have")
        keyring = cls(keys, insecure=insecure, stage=stage)
        if stage is not Stage.SECURE and (is_new or not keyring.locks_clients):
            keyring.set_stage(store, Stage.BORN_LOCKED if keyring.locks_clients else Stage.OPEN)
        return keyring

    def set_stage(self, store: NodeStore, stage: Stage) -> None:
        """Change the stage, and persist it."""
        if stage is not self.stage:
            self.stage = stage
            store.put_node_value(STAGE_KEY, stage.value)

    @property
    def known(self) -> tuple[ClusterKey, ...]:
        """The valid keys: those in the file, and the one that encrypts this node's ports even if the file lacks it."""
        if self.listening is None or self.listening in self.keys or not self.locks_peers:
            return self.keys
        return (*self.keys, self.listening)

    @property
    def in_file(self) -> tuple[str, ...]:
        """The public keys of the secrets that are now in the key file."""
        return tuple(key.clients_port.public for key in self.keys)

    @property
    def public(self) -> tuple[str, ...]:
        """The keys that a client's file needs."""
        return tuple(key.clients_port.public for key in self.known)

    def mechanisms(self) -> list[Mechanism]:
        """Return the security modes in which to dial other nodes, the likeliest first. None means unencrypted."""
        encrypted: list[Mechanism] = [Curve(key.peers_port.public, key.node) for key in self.known]
        if encrypted and self.stage is not Stage.OPEN:
            return encrypted
        return [*encrypted, None] if self.locks_peers else [None, *encrypted]

    def user_of(self, key: str) -> User | None:
        """Return the user that a client's public key belongs to, None if it is unknown."""
        if any(key == known.administrator.public for known in self.known):
            return KEY_HOLDER
        return self.access.by_key.get(key) if self.access else None
