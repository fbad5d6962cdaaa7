"""The IP addresses behind the names of other nodes, looked up by threads for which nobody waits.

ZeroMQ must never be given a name. It would look it up in the thread that carries all connections, so a name server that
is silent about one dead node would silence the living, too.
"""

import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass

from rewind_node.config import addresses

AGAIN_S = 0.5  # between lookups of a name that is not reached: a container comes back under another address
TURN_S = 2.0  # for one of a name's addresses to be reached, before the next is tried


@dataclass(slots=True)
class _Name:
    endpoints: tuple[str, ...] = ()  # replaced as a whole, by the thread
    turn: int = 0
    turn_ends_s: float | None = None
    thread: threading.Thread | None = None
    due_s: float = 0.0


class Resolver:
    """What the addresses that a node dials lead to. Each has one lookup under way at most."""

    def __init__(self) -> None:
        self._names: dict[str, _Name] = {}

    def endpoint(self, address: str) -> str | None:
        """Return at once what to dial for an address, None while nothing is known. Ask until it is reached."""
        if not _is_named(address):
            return address
        name = self._names.setdefault(address, _Name())
        now_s = time.monotonic()
        if now_s >= name.due_s and not (name.thread and name.thread.is_alive()):
            name.due_s = now_s + AGAIN_S
            name.thread = threading.Thread(target=_look_up, args=(address, name), name="resolver", daemon=True)
            with suppress(RuntimeError):  # the system gives no more threads, for the moment
                name.thread.start()
        if name.turn_ends_s is None or not name.endpoints:
            name.turn_ends_s = now_s + TURN_S
        elif now_s >= name.turn_ends_s:
            name.turn, name.turn_ends_s = name.turn + 1, now_s + TURN_S
        endpoints = name.endpoints
        return endpoints[name.turn % len(endpoints)] if endpoints else None

    def reached(self, address: str) -> None:
        """Take note that a name's endpoint has answered: it keeps its turn."""
        if address in self._names:
            self._names[address].turn_ends_s = None

    def keep(self, wanted: set[str]) -> None:
        """Forget all other addresses."""
        self._names = {address: name for address, name in self._names.items() if address in wanted}


def _is_named(address: str) -> bool:
    """Return whether an address is well formed and has a host's name in it."""
    try:
        host, _ = addresses.split(addresses.dialled(address))
    except ValueError:
        return False
    return ":" not in host and not host.replace(".", "").isdigit()


def _look_up(address: str, name: _Name) -> None:
    host, port = addresses.split(address)
    try:
        rows = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        if error.errno == socket.EAI_NONAME:  # else no name server answered, and what was known is the best guess
            name.endpoints = ()
    else:
        name.endpoints = tuple(sorted({addresses.join(str(row[4][0]), port) for row in rows}))  # IPv4 first
