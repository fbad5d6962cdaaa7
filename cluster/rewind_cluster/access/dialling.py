"""Connection attempts to a port that may require a key, and the diagnosis of failed handshakes.

ZeroMQ reports little about a failed handshake, and its socket then reconnects forever or never (zeromq/libzmq#2227). So
a client or node closes that socket and probes the port: it sends the start of a greeting, and the port replies with its
full greeting, which names its security mechanism (ZMTP 3, https://rfc.zeromq.org/spec/23). All credentials that fit
that mechanism are tried. If none works, the result is a `HandshakeFailure`, and the cycle repeats after a pause.

A probe proves nothing, because anyone on the network path can forge the reply. It only selects among credentials that
are allowed anyway.
"""

import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

import zmq

from rewind_cluster.access.keys import KeyPair

PAUSE_S = 1.0  # The pause after a failed handshake, because each costs the node up to a millisecond.
RETRY_S = 0.2  # The pause after no reply at all, as from a proxy whose node is starting.
PROBE_TIMEOUT_S = 2.0  # The timeout of each step of a probe.
SLOW_S = 2.5  # A handshake that fails later than this after the dial may not have been refused, but have timed out.
# A port with another key just closes the connection, as does a node that stops. So all credentials must fail this many
# times in a row, each time after a probe that the port has answered.
REFUSALS_MIN = 3
QUIET_S = 0.4  # A handshake that takes longer than this continues, but the port is probed meanwhile.
# The start of a greeting, up to its major version. Its padding contains line ends, because servers of HTTP and similar
# protocols wait for one before they answer.
SIGNATURE = b"\xff" + b"\r\n" * 4 + b"\x7f\x03"
GREETING_BYTES = 64
MECHANISM_FIELD = slice(12, 32)


class Curve(NamedTuple):
    """CURVE credentials: the public key of the port, and the caller's key pair."""

    port: str
    own: KeyPair


Mechanism = Curve | None  # How to connect: with these CURVE credentials, or unencrypted if None.


class Port(Enum):
    """The result of a probe."""

    SILENT = auto()
    FOREIGN = auto()
    PLAIN = auto()
    ENCRYPTED = auto()


class HandshakeFailure(Enum):
    """The reason why no credentials work."""

    WANTS_KEY = auto()  # The port is encrypted, and the caller has no key.
    UNKNOWN_KEY = auto()  # The port is of the right cluster, but does not know the caller's key.
    OTHER_KEY = auto()  # The port has another key than the caller expects.
    PLAIN = auto()  # The port is unencrypted, and the caller requires encryption.
    FOREIGN = auto()  # The port does not speak ZeroMQ.


class ConnectionAttempts:
    """Connection attempts to one `HOST:PORT`. `wake` is called, in another thread, when the next one is due.

    The owner of the sockets calls `prepare` for each new socket, and reports the socket's progress with `connected`,
    then `succeeded` or `failed`. After a failure it opens the next socket once `is_due` returns True. `mechanisms`
    returns the credentials that may be tried, which can change between calls.
    """

    def __init__(self, address: str, mechanisms: Callable[[], Sequence[Mechanism]], wake: Callable[[], None]) -> None:
        self._address = address
        self._mechanisms = mechanisms
        self._wake = wake
        # The current or next attempt uses this. The last one that worked is tried first.
        self.mechanism = mechanisms()[0]
        self.handshake_failure: HandshakeFailure | None = None
        self._port: Port | None = None  # The last probe's result; None if there was no probe since the last success.
        # While a probe runs, the list that its thread puts the result into.
        self._probe_result: list[Port] | None = None
        self._probe_deadline_s = 0.0
        self._untried: list[Mechanism] = []
        self._refusals = 0
        self._dialled_s = 0.0  # A busy owner hears of a connection late, so a handshake is timed from the dial.
        self._connected_s: float | None = None
        # Like `_probe_result`, but for the probe that runs during a slow handshake.
        self._parallel_probe_result: list[Port] | None = None

    def prepare(self, dealer: zmq.Socket[bytes]) -> None:
        """Make a socket ready for the next attempt, before it connects."""
        self._dialled_s = time.monotonic()
        if self.mechanism not in self._mechanisms():
            self.mechanism = self._mechanisms()[0]
        if self.mechanism is not None:
            dealer.set(zmq.CURVE_SERVERKEY, bytes.fromhex(self.mechanism.port))
            dealer.set(zmq.CURVE_PUBLICKEY, bytes.fromhex(self.mechanism.own.public))
            dealer.set(zmq.CURVE_SECRETKEY, bytes.fromhex(self.mechanism.own.secret))

    def connected(self) -> None:
        """Record that a handshake has started."""
        self._connected_s = time.monotonic()
        self._parallel_probe_result = None

    def is_foreign_server(self) -> bool:
        """Return whether the pending handshake is waiting for a server that does not speak ZeroMQ."""
        if self._connected_s is None or time.monotonic() - self._connected_s < QUIET_S:
            return False
        if self._parallel_probe_result is None:
            self._parallel_probe_result = self._start_probe(0)
        return Port.FOREIGN in self._parallel_probe_result

    def succeeded(self) -> None:
        """Record that the handshake has succeeded."""
        self.handshake_failure = self._port = self._connected_s = None
        self._untried, self._refusals = [], 0

    def failed(self, *, denied: bool) -> None:
        """Record that a handshake has failed and its socket is closed. `denied`: the port rejected the key.

        The port is probed first if its kind is unknown, or if the handshake timed out, which says nothing about the
        credentials. Otherwise the next credentials are tried, and after the last ones there is a pause.
        """
        was_slow = time.monotonic() - self._dialled_s >= SLOW_S
        self._connected_s = None
        if denied:
            self._pause(HandshakeFailure.UNKNOWN_KEY)
        elif self._port is None or was_slow:
            self._refusals = 0
            self._schedule_probe(0)
        elif self._untried:
            self.mechanism = self._untried.pop(0)
        elif self._port is not Port.ENCRYPTED:
            self._pause(None)
        else:
            self._refusals += 1
            if self._refusals >= REFUSALS_MIN:
                self._pause(HandshakeFailure.OTHER_KEY)
            else:
                self._schedule_probe(0)

    def is_due(self) -> bool:
        """Process the probe's result, if any, and return whether the next attempt is due."""
        if self._probe_result is None:
            return True
        if not self._probe_result and time.monotonic() < self._probe_deadline_s:
            return False
        self._port = self._probe_result[0] if self._probe_result else Port.SILENT
        self._probe_result = None
        # The current mechanism sorts first. If the port has replied, only those that fit it are kept.
        mechanisms = sorted(self._mechanisms(), key=lambda mechanism: mechanism != self.mechanism)
        if self._port is Port.SILENT:
            self.handshake_failure, self._refusals = None, 0
        else:
            mechanisms = [
                mechanism
                for mechanism in mechanisms
                if self._port is (Port.PLAIN if mechanism is None else Port.ENCRYPTED)
            ]
        if not mechanisms:
            self._pause(_FAILURE_BY_PORT[self._port])
            return False
        self.mechanism, *self._untried = mechanisms
        return True

    def _pause(self, handshake_failure: HandshakeFailure | None) -> None:
        self.handshake_failure = handshake_failure
        self._schedule_probe(RETRY_S if handshake_failure is None else PAUSE_S)

    def _schedule_probe(self, after_s: float) -> None:
        self._probe_result = self._start_probe(after_s)
        self._probe_deadline_s = time.monotonic() + after_s + 2 * PROBE_TIMEOUT_S

    def _start_probe(self, after_s: float) -> list[Port]:
        """Start a probe in a thread, and return the list that will receive its result."""
        result: list[Port] = []
        address, wake = self._address, self._wake

        def run() -> None:
            time.sleep(after_s)
            result.append(probe(address))
            wake()

        with suppress(RuntimeError):  # If the system is out of threads, the probe times out.
            threading.Thread(target=run, name="rewind-probe", daemon=True).start()
        return result


_FAILURE_BY_PORT = {
    Port.FOREIGN: HandshakeFailure.FOREIGN,
    Port.PLAIN: HandshakeFailure.PLAIN,
    Port.ENCRYPTED: HandshakeFailure.WANTS_KEY,
}


def probe(address: str) -> Port:
    """Probe `HOST:PORT` and return the kind of server that replies."""
    host, _, port = address.rpartition(":")
    greeting = b""
    deadline_s = time.monotonic() + 2 * PROBE_TIMEOUT_S
    with (
        suppress(OSError, UnicodeError),
        socket.create_connection((host.strip("[]"), int(port)), PROBE_TIMEOUT_S) as connection,
    ):
        connection.sendall(SIGNATURE)
        while (
            len(greeting) < GREETING_BYTES
            and time.monotonic() < deadline_s
            and (more := connection.recv(GREETING_BYTES))
        ):
            greeting += more
            if greeting[0] != SIGNATURE[0]:
                return Port.FOREIGN
    if len(greeting) < GREETING_BYTES:
        return Port.SILENT
    return {b"NULL": Port.PLAIN, b"CURVE": Port.ENCRYPTED}.get(greeting[MECHANISM_FIELD].rstrip(b"\0"), Port.FOREIGN)
