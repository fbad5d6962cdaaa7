"""Which keys and clients each node has seen since it started: what nodes tell each other in `PeerAccess`."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from rewind_cluster.access.users import ClientFile
from rewind_cluster.errors import ProtocolError
from rewind_node.access.keyring import Keyring
from rewind_node.clients.clients import Client

KEYLESS_NAMED_MAX = 5
PROGRAM_SHOWN_MAX = 64  # characters


class Sighting(msgspec.Struct, array_like=True):
    """When a user's key was last in use, in seconds since the epoch, from where, and what its file held."""

    seen_s: int
    host: str
    file: ClientFile | None
    connections: int = 0


class AccessReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's word. `index`: of the last record about users that it has applied. Keys are public ones."""

    index: int
    listening: str
    in_file: tuple[str, ...]
    file_trouble: str
    locked: bool
    clients: int
    keyless: int
    keyless_named: list[str]
    sightings: dict[str, Sighting]  # by key


class Heard(NamedTuple):
    """Another node's report, and the nonce of the process that has sent it."""

    report: AccessReport
    nonce: bytes


class Sightings:
    """What this node has seen, and `heard` of the others, by node ID."""

    def __init__(self) -> None:
        self._by_key: dict[str, Sighting] = {}
        self.own: AccessReport | None = None
        self.heard: dict[str, Heard] = {}

    def saw(self, client: Client, keyring: Keyring, wall_us: int) -> str:
        """Note that a client is there, and return its key, "" if it has none that would let it in."""
        key = client.caller.key or (client.file.key if client.file else "")
        if keyring.user_of(key) is None:
            return ""
        self._by_key[key] = Sighting(wall_us // 1_000_000, client.caller.host, client.file)
        return key

    def count(self, clients: Iterable[Client], keyring: Keyring, wall_us: int) -> AccessReport:
        """Look at who is connected, and return this node's report."""
        keys = {client: self.saw(client, keyring, wall_us) for client in clients}
        connections = Counter(keys.values())
        self._by_key = {key: each for key, each in self._by_key.items() if keyring.user_of(key)}
        for key, sighting in self._by_key.items():
            sighting.connections = connections[key]
        keyless = {f"{each.program[:PROGRAM_SHOWN_MAX]} at {each.caller.host}" for each, key in keys.items() if not key}
        self.own = AccessReport(
            keyring.access.index if keyring.access else 0,
            keyring.listening.clients_port.public if keyring.listening else "",
            tuple(key.clients_port.public for key in keyring.keys),
            keyring.file_trouble,
            keyring.locks_clients,
            len(keys),
            connections[""],
            sorted(keyless)[:KEYLESS_NAMED_MAX],
            dict(self._by_key),
        )
        return self.own

    def hear(self, node_id: str, nonce: bytes, packed: bytes) -> None:
        """Take in another node's report, or raise `ProtocolError`."""
        try:
            self.heard[node_id] = Heard(msgspec.msgpack.decode(packed, type=AccessReport), nonce)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise ProtocolError(f"a report about keys cannot be read: {error}") from error

    def of(self, key: str) -> list[Sighting]:
        """Return what any node has seen of a key, the latest first."""
        reports = [*([self.own] if self.own else []), *(heard.report for heard in self.heard.values())]
        return sorted((each.sightings[key] for each in reports if key in each.sightings), key=lambda each: -each.seen_s)
