"""A client's keys: the credentials to dial with, the nodes to trust, and the messages for failed handshakes.

Connections use ZeroMQ's CURVE encryption. A node proves its identity with the *cluster key*, and the client finds the
public halves of such keys in its credentials file.

Nodes send the cluster's public keys on encrypted connections. So a running client follows a key rotation: it learns the
new key, and forgets the old one once no node lists it.
"""

from collections.abc import Sequence

import msgspec

from rewind.credentials import Credentials
from rewind_cluster.access.dialling import Curve, HandshakeFailure, Mechanism
from rewind_cluster.access.keys import SECRETS_MAX, is_key
from rewind_cluster.errors import ProtocolError

_REASONS = {
    HandshakeFailure.WANTS_KEY: (
        "wants credentials: give --credentials FILE; an administrator makes one: rewind user add NAME"
    ),
    HandshakeFailure.UNKNOWN_KEY: "does not know the key of {file}: ask for a new file: {renew}",
    HandshakeFailure.OTHER_KEY: (
        "has another cluster key than {file}: is it the right cluster? If its key was changed: {renew}"
    ),
    HandshakeFailure.PLAIN: "does not encrypt, and {file} wants it: give the node its key, or use the right address",
    HandshakeFailure.FOREIGN: ("is not a node: the program there does not speak ZeroMQ; use a node's client address"),
}


class Keychain:
    """The keys of one core.

    `security_by_address`: the keys that each address was last reached with, None for plaintext. The sockets fill it in.
    """

    def __init__(self, credentials: Credentials | None = None) -> None:
        self._credentials = credentials
        self.has_credentials = credentials is not None
        self._unlisted = list(credentials.file.cluster_keys if credentials else ())  # keys that no node has listed yet
        self._listed: dict[str, Sequence[str]] = {}  # the cluster keys that the node at each address has listed
        self.security_by_address: dict[str, Mechanism] = {}
        # This describes the credentials file to the nodes, in each `Hello`.
        self.credentials_info = msgspec.msgpack.encode(credentials.reported) if credentials else None

    @property
    def cluster_keys(self) -> tuple[str, ...]:
        """The trusted public keys: those that the nodes list, and those in the credentials file."""
        listed = list(self._listed.values())  # a copy, because other threads of a gateway ask too
        return tuple(dict.fromkeys([*(key for keys in listed for key in keys), *self._unlisted]))

    def copy(self) -> Keychain:
        """Return a keychain for another core of the same client, with what this one has learnt."""
        other = Keychain(self._credentials)
        other._unlisted = list(self.cluster_keys)
        return other

    def security_options(self) -> list[Mechanism]:
        """Return the CURVE keys to try when dialling a node, in order. None stands for plaintext."""
        credentials = self._credentials
        if credentials is None:
            return [None]
        # A client that has the cluster key is the administrator, whose key pair differs for each cluster key.
        pairs = {key.clients_port.public: key.administrator for key in credentials.cluster}
        security_options: list[Mechanism] = [Curve(key, pairs.get(key, credentials.pair)) for key in self.cluster_keys]
        # Plaintext comes last. The file must allow it, or else the node must prove its key, see `wants_consent`.
        return [*security_options, None] if credentials.file.insecure or credentials.cluster else security_options

    def learn(self, address: str, keys: Sequence[str]) -> None:
        """Record the keys that a node lists, unless the connection is unencrypted. Raises `ProtocolError`."""
        if not 0 < len(keys) <= SECRETS_MAX + 1 or not all(map(is_key, keys)):
            raise ProtocolError("it sent an invalid list of cluster keys")
        if self.security_by_address.get(address) is not None:
            self._listed[address] = keys
            self._unlisted = [key for key in self._unlisted if key not in keys]

    def disconnected(self, address: str) -> None:
        """Forget the keys that a disconnected node has listed. The last list is kept, because reconnecting needs it."""
        if len(self._listed) > 1:
            self._listed.pop(address, None)

    def wants_consent(self, address: str) -> bool:
        """Return whether a node must prove in its `Welcome` that it has the cluster key.

        It must if this client authenticates with the cluster key itself and the connection is not encrypted. The proof
        is the node's *consent*: it shows that the node is unencrypted on purpose.
        """
        return (
            self._credentials is not None
            and bool(self._credentials.cluster)
            and self.security_by_address.get(address) is None
        )

    def is_consent(self, consent: bytes, client_id: str) -> bool:
        """Return whether a node's `Welcome` proves that it has the cluster key."""
        assert self._credentials is not None
        return any(key.consent(client_id) in consent for key in self._credentials.cluster)

    def explain(self, address: str, failure: HandshakeFailure) -> str:
        """Return why the handshake at an address fails, and how to fix it."""
        credentials = self._credentials
        if credentials is None:
            reason = failure if failure is HandshakeFailure.FOREIGN else HandshakeFailure.WANTS_KEY
            return f"{address} {_REASONS[reason]}"
        renew = "copy it from a node" if credentials.cluster else f"rewind user renew {credentials.file.user}"
        return f"{address} {_REASONS[failure].format(file=credentials.name, renew=renew)}"
