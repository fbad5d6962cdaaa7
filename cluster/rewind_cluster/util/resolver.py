"""Background DNS resolution, for clients and nodes alike.

ZeroMQ must never be given a host name. It would resolve it in the thread that carries all connections, so a name server
that does not answer for one dead node would block the connections to all others, too.
"""

import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from rewind_cluster.util.open_files import TOO_MANY_FILES, lacks_descriptors


@dataclass(frozen=True, slots=True)
class Resolution:
    """The result of a name's latest lookup: numeric `HOST:PORT` endpoints, IPv4 first, and the error if it failed.

    If no name server answered, `endpoints` are those of the previous lookup. `lookups` counts the finished lookups.
    """

    endpoints: tuple[str, ...] = ()
    error: str = ""
    lookups: int = 0


@dataclass(slots=True)
class _Name:
    resolution: Resolution = field(default_factory=Resolution)  # The lookup thread replaces this as a whole.
    has_thread: bool = False
    forgotten: threading.Event = field(default_factory=threading.Event)


class Resolver:
    """Resolves each name in a thread of its own, at most once in `interval_s`, and only while a caller asks for it.

    `wake` is called in that thread when there is a new result, and again when the next lookup is due.
    """

    def __init__(self, interval_s: float, wake: Callable[[], None] = lambda: None) -> None:
        self._interval_s = interval_s
        self._wake = wake
        self._names: dict[str, _Name] = {}

    def resolve(self, address: str) -> Resolution:
        """Return the latest result for `HOST:PORT` without waiting, and start the next lookup if it is due."""
        name = self._names.get(address) or self._names.setdefault(address, _Name())
        if not name.has_thread:
            name.has_thread = True
            try:
                threading.Thread(target=self._run, args=(address, name), name="rewind-resolver", daemon=True).start()
            except RuntimeError as error:  # The system is out of threads. The next call tries again.
                name.has_thread = False
                return Resolution(name.resolution.endpoints, f"its name cannot be looked up: {error}")
        return name.resolution

    def forget(self, address: str) -> None:
        """Drop a name's result, and let its thread exit."""
        if name := self._names.pop(address, None):
            name.forgotten.set()

    def _run(self, address: str, name: _Name) -> None:
        """Look a name up once, then wait out the interval: while `has_thread` is set, no other lookup starts."""
        name.resolution = _look_up(address, name.resolution)
        self._wake()
        if not name.forgotten.wait(self._interval_s):
            name.has_thread = False
            self._wake()


def _look_up(address: str, last: Resolution) -> Resolution:
    host, _, port = address.rpartition(":")
    lookups = last.lookups + 1
    try:
        rows = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    except OSError as error:
        if lacks_descriptors():  # The C library may then report the name as unknown.
            return Resolution(last.endpoints, TOO_MANY_FILES, lookups)
        endpoints = () if error.errno == socket.EAI_NONAME else last.endpoints
        return Resolution(endpoints, f"its name cannot be looked up: {error.strerror}", lookups)
    except UnicodeError:  # A label of the name is empty or too long.
        return Resolution((), "there can be no such name", lookups)
    hosts = {str(row[4][0]) for row in rows}
    return Resolution(tuple(sorted(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip in hosts)), "", lookups)
