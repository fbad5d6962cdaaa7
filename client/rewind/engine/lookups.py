"""Names of hosts into the addresses behind them, as long as nobody answers there.

Each name is looked up by a thread of its own: a resolver may take as long as it likes, and nobody waits for it. It is
looked up again and again, for what a name leads to changes.
"""

import socket
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from weakref import WeakMethod

from rewind.engine.clock import now_us

AGAIN_S = 2.5  # longer than an attempt to connect may take
ENDPOINTS_MAX = 8  # dialled at once; of a name that has more others have their turn the next time


@dataclass(frozen=True, slots=True)
class Found:
    """What a name leads to: numeric addresses with their ports, or none and why."""

    endpoints: frozenset[str]
    why: str = ""


class Lookups:
    """The names of a client that are being looked up. `wake` is called, in any thread, when something was `found`."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.found: deque[tuple[str, threading.Event, Found]] = deque()
        self._wake = WeakMethod(wake)
        self._under_way: dict[str, threading.Event] = {}  # by address, each with what ends it
        self.put_off: dict[str, float] = {}  # addresses for which there was no thread, and when to try again

    def begin(self, address: str) -> None:
        """Look the name in an address up until `end`."""
        over = self._under_way[address] = threading.Event()
        given = address, over, self.found, self._wake
        try:
            threading.Thread(target=_keep_looking, args=given, name="rewind-lookup", daemon=True).start()
        except RuntimeError as error:  # the system gives this program no more threads, for the moment
            self.put_off[address] = now_us() / 1e6 + AGAIN_S
            self.found.append((address, over, Found(frozenset(), f"its name cannot be looked up: {error}")))

    def begin_put_off(self) -> None:
        """Begin again where there was no thread, if that is some time ago."""
        now_s = now_us() / 1e6
        for address in [address for address, due_s in self.put_off.items() if due_s <= now_s]:
            del self.put_off[address]
            self.begin(address)

    def end(self, address: str) -> None:
        """Look it up no more; what has been found is passed over."""
        self.put_off.pop(address, None)
        over = self._under_way.pop(address, None)
        if over is not None:
            over.set()

    def end_all(self) -> None:
        """Look nothing up any more."""
        for address in list(self._under_way):
            self.end(address)

    def take(self) -> list[tuple[str, Found]]:
        """Return what has been found since the last call."""
        taken = [self.found.popleft() for _ in range(len(self.found))]
        return [(address, found) for address, over, found in taken if not over.is_set()]


def _keep_looking(
    address: str,
    over: threading.Event,
    told: deque[tuple[str, threading.Event, Found]],
    wake: "WeakMethod[Callable[[], None]]",
) -> None:
    last, turn = None, 0
    while not over.is_set():
        found = look_up(address, turn)
        turn += 1
        awake = wake()
        if awake is None:
            return  # whoever wanted to know was forgotten
        if found != last:
            last = found
            told.append((address, over, found))
            awake()
        del awake
        over.wait(AGAIN_S)


def look_up(address: str, turn: int = 0) -> Found:
    """Return where an address leads. It takes as long as the system's resolver does."""
    host, _, port = address.rpartition(":")
    try:
        rows = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
    except OSError as error:
        return Found(frozenset(), f"its name cannot be looked up: {error.strerror}")
    except UnicodeError:  # an empty part, or one that is too long
        return Found(frozenset(), "there can be no such name")
    hosts = sorted({str(row[4][0]) for row in rows})
    first = turn * ENDPOINTS_MAX % len(hosts) if len(hosts) > ENDPOINTS_MAX else 0
    chosen = (hosts[first:] + hosts[:first])[:ENDPOINTS_MAX]
    return Found(frozenset(f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in chosen))


def is_numeric(address: str) -> bool:
    """Return whether an address needs no looking up."""
    try:
        ip_address(address.rpartition(":")[0].strip("[]"))
    except ValueError:
        return False
    return True
