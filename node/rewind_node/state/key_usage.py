"""Key usage: the keys and clients that each node has seen since its start. Nodes exchange this in `PeerAccess`.

A running client learns addresses and keys from the nodes, so an outdated credentials file fails only at its next start.
Clients therefore report the first nine of its `servers`. `rewind node remove`, `rewind node replace` and
the `security:` lines of the status name the users whose `servers` include a node that is leaving, has left or has
moved. Renew such a file, or edit it and restart the application. An address that no node has ever advertised, such as a
load balancer's, is assumed to work. Those in a URL or in `REWIND_SERVERS` are not checked.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from rewind_cluster.access.users import LoadedFile
from rewind_cluster.errors import ProtocolError
from rewind_node.keys.keyring import Keyring
from rewind_node.network.clients import PROGRAM_SHOWN_MAX, Client

KEYLESS_NAMED_MAX = 5


class KeyUse(msgspec.Struct, array_like=True):
    """The last use of a user's key: its time in seconds since the epoch, the host, and the credentials file."""

    seen_s: int
    host: str
    file: LoadedFile | None
    connections: int = 0


class AccessReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's report on its keys and clients. All keys in it are public keys.

    `index` is that of the last user record that the node has applied. `listening` is the key of its ports, `in_file`
    are those in its key file, and `locked` says whether its client port is encrypted. `keyless` counts the clients
    without a known key, and `keyless_named` has the program and host of a few of them.
    """

    index: int
    listening: str
    in_file: tuple[str, ...]
    file_error: str
    locked: bool
    clients: int
    keyless: int
    keyless_named: list[str]
    key_usage: dict[str, KeyUse]  # the last use of each user key
    new: str = ""  # the key that is being rotated in
    revision: int = 0  # the revision of the key file
    certificate_expires_s: int | None = None


class ReceivedReport(NamedTuple):
    """Another node's report, and the nonce of the process that has sent it."""

    report: AccessReport
    nonce: bytes


class KeyUsage:
    """The key usage on this node, and in `received` the other nodes' reports, by node ID."""

    def __init__(self) -> None:
        self._by_key: dict[str, KeyUse] = {}
        self.own: AccessReport | None = None
        self.received: dict[str, ReceivedReport] = {}

    def record_client(self, client: Client, keyring: Keyring, wall_us: int) -> str:
        """Record a connected client, and return its key, or "" if it has no key of a known user."""
        key = client.caller.key or (client.file.key if client.file else "")
        if keyring.user_of(key) is None:
            return ""
        self._by_key[key] = KeyUse(wall_us // 1_000_000, client.caller.host, client.file)
        return key

    def count(self, clients: Iterable[Client], keyring: Keyring, wall_us: int) -> AccessReport:
        """Count the connected clients, and return this node's report."""
        keys = {client: self.record_client(client, keyring, wall_us) for client in clients}
        connections = Counter(keys.values())
        self._by_key = {key: each for key, each in self._by_key.items() if keyring.user_of(key)}
        for key, use in self._by_key.items():
            use.connections = connections[key]
        keyless = {f"{each.program[:PROGRAM_SHOWN_MAX]} at {each.caller.host}" for each, key in keys.items() if not key}
        self.own = AccessReport(
            index=keyring.access.index if keyring.access else 0,
            listening=keyring.listening.clients_port.public if keyring.listening else "",
            in_file=keyring.in_file,
            file_error=keyring.file_error,
            locked=keyring.locks_clients,
            clients=len(keys),
            keyless=connections[""],
            keyless_named=sorted(keyless)[:KEYLESS_NAMED_MAX],
            key_usage=dict(self._by_key),
            new=keyring.new,
            revision=keyring.revision,
            certificate_expires_s=keyring.certificate_expires_s,
        )
        return self.own

    def record_report(self, node_id: str, nonce: bytes, packed: bytes) -> None:
        """Record another node's report, or raise `ProtocolError`."""
        try:
            self.received[node_id] = ReceivedReport(msgspec.msgpack.decode(packed, type=AccessReport), nonce)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise ProtocolError(f"a report about keys cannot be read: {error}") from error

    def of(self, key: str) -> list[KeyUse]:
        """Return the last use of a key on each node, the latest first."""
        seen = (each.key_usage[key] for each in self._reports() if key in each.key_usage)
        return sorted(seen, key=lambda each: -each.seen_s)

    def files(self) -> dict[str, LoadedFile]:
        """Return the file that each key was last used with."""
        seen = [pair for report in self._reports() for pair in report.key_usage.items()]
        return {key: each.file for key, each in sorted(seen, key=lambda pair: pair[1].seen_s) if each.file}

    def _reports(self) -> list[AccessReport]:
        return [*([self.own] if self.own else []), *(received.report for received in self.received.values())]
