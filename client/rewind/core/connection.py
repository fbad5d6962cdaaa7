"""One node's connection, without the socket: greeting, pings, and the requests that wait for an answer on it.

A connection goes from down to greeting (our `Hello` is out) to ready (its `Welcome` is here), and back whenever the
socket drops or the node no longer knows it. What was sent before such a break may or may not have arrived.

An answer that is owed is waited for as long as bytes of a message move, as the kernel tells: ZeroMQ delivers a message
whole or not at all, so a large one on a slow line silences all else on its connection.
"""

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from rewind.core.requests import Request
from rewind_cluster import feature_levels
from rewind_cluster.client_messages import CLIENT_CODEC, PING_INTERVAL_US, PINGS_MISSED_MAX, Hello, Ping, Pong, Welcome
from rewind_cluster.wire import PROTOCOL_VERSIONS, UINT_MAX, Frame

if TYPE_CHECKING:
    from rewind.errors import RewindError

HELLO_AGAIN_US = 1_000_000  # a greeting without an answer, or one that was refused, is repeated this often
SILENCE_US = 300_000  # owing an answer this long, a node may be stopped or cut off: others are asked who leads
PING_INTERVAL_MIN_US = 10_000  # whatever a node asks for
TRAFFIC_US = 200_000  # owing an answer this long, a node may be sending a large one: the kernel is asked, and again
QUIET_US = 2_000_000  # without a byte: three heartbeats did not come, and one had perhaps just been there
FLOWING_BYTES = 1024  # pings and heartbeats are far less in the time between two looks
STUCK_US = 4_000_000  # what was flowing may pause for longer than a heartbeat stays away: a slow line loses packets


class Phase(Enum):
    """Where a connection stands."""

    DOWN = "not connected"
    GREETING = "connected, but the node does not answer"
    REFUSED = "refused"
    READY = "ready"


@dataclass(frozen=True, slots=True)
class Traffic:
    """What the kernel has seen on a connection.

    `quiet_us`: since when nothing came. `received`, `delivered`: bytes that came, and that got there, in all.
    `is_jammed`: more waits to be sent than the line takes.
    """

    quiet_us: int
    received: int
    delivered: int
    is_jammed: bool


class Connection:
    """The state of the connection to one address. `generation` changes when its socket is to be replaced."""

    def __init__(self, address: str, generation: int) -> None:
        self.address = address
        self.generation = generation
        self.phase = Phase.DOWN
        self.node_id = ""
        self.name = ""
        self.refusal_code = ""  # of the last refusal
        self.level = feature_levels.FIRST  # that the node's program knows
        self.refusal = ""
        self.obstacle = ""  # why it cannot be made, as far as is known
        self.rebuff: tuple[type[RewindError], str] | None = None  # why it does not get in, and as which error
        self.suspect = False  # nothing is believed but a `Welcome` that proves the node
        self.outbox: list[tuple[Frame, ...]] = []
        self.requests: dict[int, Request] = {}
        self._next_request = 1
        self._time_ahead_us = 0  # the node's monotonic clock minus ours
        self._heard_us = 0
        self.asked_us = 0  # when the first thing was sent since it was last heard from
        self.flowed_us = 0  # when part of a message was last seen on its way, while an answer was owed
        self._looked_us = 0  # when the kernel was last asked
        self._seen = Traffic(0, 0, 0, is_jammed=False)  # what it said then, or when it had last moved on by enough
        self._doubted_us = 0  # `asked_us` as it was then: of another silence that says nothing
        self._pings_unanswered = 0
        self.next_ping_us = 0  # or, while greeting, the next `Hello`
        self._ping_interval_us = PING_INTERVAL_US

    @property
    def ready(self) -> bool:
        """Whether the node takes requests here."""
        return self.phase is Phase.READY

    @property
    def trouble(self) -> str:
        """Why the connection is not ready, for people."""
        if self.rebuff is not None:
            return self.rebuff[1]
        obstacle = self.obstacle if self.phase is Phase.DOWN else ""
        return f"{self.address}: {obstacle or self.refusal or self.phase.value}"

    @property
    def is_starting(self) -> bool:
        """Whether the node answers, but has no cluster yet or has not caught up with it."""
        return self.refusal_code == "founding" and self.phase is not Phase.DOWN and not self.ready

    def send(self, now_us: int, *frames: Frame) -> None:
        """Queue one message."""
        self.outbox.append(frames)
        if not self.asked_us:
            self.asked_us = now_us

    def tell(self, *frames: Frame) -> None:
        """Queue one message that nothing answers."""
        self.outbox.append(frames)

    def node_time_us(self, time_us: int) -> int:
        """Return what the node's clock shows at `time_us` of ours; early rather than late."""
        return min(UINT_MAX, max(0, time_us + self._time_ahead_us))

    def greet(self, now_us: int, cluster_id: str, program: str, clock: int, client_id: str, file: bytes | None) -> None:
        """Send the `Hello` that must come first."""
        self.phase = Phase.GREETING
        self.obstacle = ""
        self.outbox.clear()
        self.next_ping_us = now_us + HELLO_AGAIN_US
        hello = Hello(list(PROTOCOL_VERSIONS), cluster_id, program, clock, {}, file, client_id)
        self.send(now_us, CLIENT_CODEC.encode(hello))

    def welcomed(self, welcome: Welcome, now_us: int) -> None:
        """Take in that the node took us in."""
        self.phase = Phase.READY
        self.rebuff = None
        self.refusal = ""
        self.node_id = welcome.node_id
        self.name = welcome.name
        self.level = welcome.level
        self._time_ahead_us = welcome.time_us - now_us
        self._ping_interval_us = max(PING_INTERVAL_MIN_US, welcome.ping_interval_us)
        self._pings_unanswered = 0
        self.next_ping_us = now_us + self._ping_interval_us

    def refused(self, why: str, now_us: int) -> None:
        """Take in that the node will not have us; it is asked again later."""
        self.phase = Phase.REFUSED
        self.refusal = why
        self.next_ping_us = now_us + HELLO_AGAIN_US

    def dropped(self) -> None:
        """Take in that the socket has lost the node."""
        self.rebuff = None
        self.phase = Phase.DOWN
        self.outbox.clear()
        self.asked_us = 0
        self._pings_unanswered = 0

    def heard(self, now_us: int) -> None:
        """Take in that the node said something."""
        self._heard_us = now_us
        self.asked_us = 0
        self._pings_unanswered = 0

    def ponged(self, pong: Pong, now_us: int) -> None:
        """Take in the node's clock again."""
        self._time_ahead_us = pong.time_us - now_us

    def ping(self, now_us: int, clock: int) -> bool:
        """Ping the node, or return False if too many pings in a row have had no answer."""
        if self._pings_unanswered >= PINGS_MISSED_MAX:
            return False
        self.send(now_us, CLIENT_CODEC.encode(Ping(clock)))
        self._pings_unanswered += 1
        self.next_ping_us = now_us + self._ping_interval_us
        return True

    def next_look_us(self) -> int | None:
        """Return when the kernel is to be asked about this connection, if the node owes an answer."""
        return max(self.asked_us, self._looked_us) + TRAFFIC_US if self.asked_us else None

    def is_alive(self, traffic: Traffic | None, now_us: int) -> bool:
        """Return whether the other end is there, by what the kernel has seen while the node owes an answer.

        Heartbeats prove that the node's machine and process are there. That its program is, only its answers prove, or
        that part of a message moves: then pings without an answer count for nothing.
        """
        self._looked_us = now_us
        if traffic is None:
            return True  # for all that is known
        if self._doubted_us != self.asked_us:
            self._doubted_us = self.asked_us
            self._seen = traffic
        # What gets there proves nothing by itself: the kernel of a stopped program takes small messages for long.
        elif traffic.received >= self._seen.received + FLOWING_BYTES or (
            traffic.is_jammed and traffic.delivered >= self._seen.delivered + FLOWING_BYTES
        ):
            self._seen = traffic
            self.flowed_us = now_us
            self._pings_unanswered = 0
        flowed = self.flowed_us > self.asked_us
        return traffic.quiet_us < QUIET_US or (flowed and now_us - self.flowed_us < STUCK_US)

    def silent_us(self, now_us: int) -> int:
        """Return how long the node has owed an answer, if it owes one, and nothing of it was on its way."""
        return now_us - max(self.asked_us or self._heard_us, self.flowed_us)

    def ask(self, request: Request, now_us: int, until_us: int) -> None:
        """Send a request, which the node is to refuse where it cannot serve it until then."""
        number = self.number()
        self.requests[number] = request
        request.sent(self.node_id, now_us)
        self.send(now_us, CLIENT_CODEC.encode(request.make(number, self.node_time_us(until_us))))

    def number(self) -> int:
        """Return a number for a request that was never used on this connection."""
        number = self._next_request
        self._next_request += 1
        return number
