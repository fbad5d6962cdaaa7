"""The interface of a compared store: servers that start and stop, and clients that append and read.

A store has two modules: `NAME_servers`, used by the comparison itself, and `NAME_client`, used in client processes. The
first can be imported where nothing of the store is installed, so that it can say what is missing. A client knows
nothing but what `Servers.address` says, and does what the store's own library offers to do it fast.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rewind.bench.command_workload import Commands, Streams
from stores.server_processes import Processes

if TYPE_CHECKING:
    from asyncio import Future

PARTITIONS = 4  # streams of NATS and Redis, which have no default: more would make their batches smaller


@dataclass(frozen=True, slots=True)
class Facts:
    """A store's description in the results. `promises`: the guarantee of an acknowledged append."""

    title: str
    settings: str
    promises: str
    not_promised: str


class Servers(ABC):
    """The servers of one store."""

    name: str
    client: str  # the name of its client module
    facts: Facts
    python = sys.executable  # runs the clients
    is_encrypted = False  # whether all traffic of clients and servers is encrypted
    fails_over = False  # whether `busiest_leader` is implemented, and appends survive its loss
    has_live_readers = False  # whether `rewind.bench.live_readers` can follow it
    has_app = False  # whether `Client.through_app` is implemented
    has_tags = False  # whether `Client.by_tags` is implemented

    def __init__(self) -> None:
        self.processes = Processes()

    @staticmethod
    @abstractmethod
    def missing() -> str | None:
        """Return what must be installed before this store can be compared, None if it is there."""

    @abstractmethod
    def versions(self) -> str:
        """Return the versions of server and library."""

    @abstractmethod
    def start(self, directory: Path) -> None:
        """Start the servers with their data below an empty directory, and wait until they serve."""

    @abstractmethod
    def address(self) -> Mapping[str, Any]:
        """Return what a client needs to connect."""

    def pids(self) -> Sequence[int]:
        """Return the server processes; their children count as well."""
        return self.processes.pids()

    def busiest_leader(self) -> int:
        """Return the process that leads the most partitions."""
        raise NotImplementedError

    def stop(self) -> None:
        """Stop the servers, also when not all of them have started."""
        self.processes.stop()


class Client(ABC):
    """One connected client, in a process of its own."""

    @classmethod
    @abstractmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Client:
        """Connect. `in_flight`: how many appends will be in flight at most."""

    @abstractmethod
    async def append(self, stream: str, events: Sequence[bytes]) -> "Future[Any]":
        """Start an append to a new stream, and return a future of its acknowledgement."""

    @abstractmethod
    async def read(self, events: int) -> int:
        """Read so many events from the start into Python objects; return how many came."""

    @abstractmethod
    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read a stream's events above a version, and return their versions, which may have gaps."""

    @abstractmethod
    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Append an event if the stream is at this version, 0 if it is empty, and return the new version."""

    def at_leader(self) -> Streams:
        """Return reads and appends for commands that read without a confirmation of leadership."""
        return self

    def through_app(self) -> Commands:
        """Return commands that use `rewind.app`."""
        raise NotImplementedError

    async def by_tags(self) -> Streams:
        """Return reads and appends for commands with a dynamic consistency boundary (DCB).

        A name stands for the two `tags_of` it, and positions serve as versions. A read finds the events with either
        tag. An append writes one with both, on condition that no such event has come since the read.
        """
        raise NotImplementedError

    @abstractmethod
    async def close(self) -> None:
        """Disconnect."""


def tags_of(name: str) -> list[str]:
    """Return the tags of a command's two entities."""
    return [f"course:{name}", f"student:{name}"]
