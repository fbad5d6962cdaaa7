"""ZeroMQ connections over TCP: the state of each, and of the sockets that dial.

A `Dial` is a DEALER socket: it reconnects by itself, reports connects and disconnects, and sends only while connected.
Each connection has a route at the listening host, which is not notified of a disconnect. Sending to a route that is
gone fails, as with a `MANDATORY` ROUTER.
"""

from collections import deque
from typing import TYPE_CHECKING

from rewind_node.network.frames import BULK_SUFFIX

if TYPE_CHECKING:
    from simulator.host import Host
    from simulator.machine import Machine

Frames = list[bytes]

DIALLER, LISTENER = 0, 1


class Dial:
    """An outgoing socket, with the messages and connection events that its machine has not yet handled."""

    __slots__ = ("address", "attempts", "closed", "connection", "events", "machine", "messages")

    def __init__(self, machine: "Machine", address: str) -> None:
        self.machine = machine
        self.address = address
        self.connection: Connection | None = None
        self.events: list[bool] = []  # connections that came, or went
        self.messages: deque[Frames] = deque()
        self.attempts = 0
        self.closed = False

    @property
    def is_bulk(self) -> bool:
        """Whether it is a node's bulk link."""
        return self.address.endswith(BULK_SUFFIX)


class Connection:
    """One connection. Fields with an entry per end have the dialler's first."""

    __slots__ = (
        "clock_us",
        "dial",
        "ended_us",
        "heard_us",
        "held",
        "host",
        "is_open",
        "mute_us",
        "number",
        "perished",
        "port",
        "route",
        "stalled_us",
        "swallowed",
    )

    def __init__(self, number: int, dial: Dial, host: "Host", port: str, now_us: int) -> None:
        self.number = number
        self.route = b"\0%04d" % number
        self.dial = dial
        self.host = host
        self.port = port
        self.is_open = [True, True]
        self.ended_us = [-1, -1]  # what an end sends after it has ended never leaves
        self.perished = [False, False]  # ended with its machine, which repeats nothing
        self.clock_us = [now_us, now_us]  # when the last message of each end arrives
        self.held: tuple[list[tuple[Frames | None, int]], ...] = ([], [])  # withheld by a cut, by sending end
        self.stalled_us = [0, 0]
        self.heard_us = now_us  # by the dialler
        self.mute_us: int | None = None  # since when the dialler's heartbeats get no answer
        self.swallowed: set[int] = set()  # the ends whose messages are all dropped silently

    def machine(self, end: int) -> "Machine":
        """Return the machine at an end."""
        return self.dial.machine if end == DIALLER else self.host
