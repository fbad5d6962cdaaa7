"""Authentication on encrypted ports: the CURVE handshake, and the ZAP handler that accepts or rejects a key.

The node's loop answers ZAP requests (https://rfc.zeromq.org/spec/27) itself, so no other thread accesses the users.
Nothing from a connection reaches the core before that. Without an answer, no connection is accepted.
"""

import secrets
import time

import structlog
import zmq
from zmq.utils.monitor import parse_monitor_message

from rewind_node.base.logs import Audit
from rewind_node.keys.keyring import Keyring
from rewind_node.network.frames import GENERATED_ROUTE_PREFIX, Caller, Frames

ZAP_ADDRESS = "inproc://zeromq.zap.01"
CLIENTS, PEERS = b"clients", b"peers"  # The ZAP domains of the two ports.
CURVE_HANDSHAKE_MS = 3000  # This limits how long a silent, unauthenticated peer holds a descriptor.
ROUTE_BYTES = 16
FAILURES = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
REASONS: dict[int, str] = {
    zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH: "it does not encrypt: a client needs --credentials, a node --key",
    zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC: "it has another cluster key",
}
UNFINISHED = "it did not finish the handshake: it has no key, speaks no ZeroMQ, or is only a port probe"
CALLER_PROPERTIES = b"User-Id", b"Peer-Address"


class Authenticator:
    """The ZAP handler and handshake monitors of a node with a key. Create it before binding the ports."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], keyring: Keyring) -> None:
        self._context = context
        self._keyring = keyring
        self._audit = Audit(structlog.get_logger())
        self.zap_socket = context.socket(zmq.ROUTER)
        self.zap_socket.bind(ZAP_ADDRESS)
        self.monitors: dict[zmq.Socket[bytes], bytes] = {}  # The port of each monitor.
        self._encrypted_ports: list[zmq.Socket[bytes]] = []

    def require_encryption(self, socket: zmq.Socket[bytes], port: bytes) -> None:
        """Require encryption on a port if the keyring says so. Call it before binding the port.

        `port` is `CLIENTS` or `PEERS`. The keyring *locks* a port if it requires encryption there.
        """
        key = self._keyring.listening
        if key is None or not (self._keyring.locks_clients if port == CLIENTS else self._keyring.locks_peers):
            return
        socket.set(zmq.CURVE_SERVER, 1)
        socket.set(zmq.CURVE_SECRETKEY, bytes.fromhex((key.clients_port if port == CLIENTS else key.peers_port).secret))
        socket.set(zmq.ZAP_DOMAIN, port)
        # Otherwise everybody is admitted if no ZAP handler answers: zeromq/libzmq#2711.
        socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)
        socket.set(zmq.HANDSHAKE_IVL, CURVE_HANDSHAKE_MS)
        address = f"inproc://failures.{port.decode()}"
        socket.monitor(address, FAILURES)
        monitor = self._context.socket(zmq.PAIR)
        monitor.set(zmq.RCVHWM, 0)  # With a limit, a full queue would block ZeroMQ's thread and all its connections.
        monitor.connect(address)
        self.monitors[monitor] = port
        self._encrypted_ports.append(socket)

    def close(self) -> None:
        """Close the ports before their monitors, because ZeroMQ's thread would wait forever for a closed monitor."""
        while self._encrypted_ports:
            socket = self._encrypted_ports.pop()
            socket.disable_monitor()
            socket.close(0)

    def answer(self, request: Frames) -> Frames:
        """Return the reply to a ZAP request. The handshake has already proved possession of the secret key."""
        # The fields are those of the ZAP specification. `port` is the ZAP domain, and `public` the client's key.
        requester, _, version, number, port, host, _, _, public = request
        head = [requester, b"", version, number]
        if not self._admits(port, public.hex()):
            self._refused(port, "its key is not known", host=host.decode())
            return [*head, b"400", b"unknown key", b"", b""]
        # A random routing ID, because a client that could reuse a closed connection's ID would receive its events.
        route = GENERATED_ROUTE_PREFIX + secrets.token_bytes(ROUTE_BYTES)
        # The last two frames are the user ID and metadata. The property `Identity` sets the connection's routing ID.
        return [*head, b"200", b"", public.hex().encode(), b"\x08Identity" + len(route).to_bytes(4) + route]

    def _admits(self, port: bytes, key: str) -> bool:
        keyring = self._keyring
        assert keyring.listening is not None
        if port == PEERS:
            return key == keyring.listening.node.public
        # A node without a current map cannot tell which keys are valid, so it admits any, and replies only that it is
        # not ready. The key is checked again at each `Hello`.
        return not keyring.access_is_current or keyring.user_of(key) is not None

    def failed(self, port: bytes, event: Frames) -> None:
        """Log a handshake that failed before a key was presented. ZeroMQ does not identify the peer."""
        self._refused(port, REASONS.get(parse_monitor_message(event)["value"], UNFINISHED))

    def _refused(self, port: bytes, reason: str, **details: str) -> None:
        now_us = time.monotonic_ns() // 1000
        self._audit.note(now_us, "refused a connection", port=port.decode(), reason=reason, **details)

    def caller(self, user_id: bytes, address: bytes) -> Caller:
        """Return a client from its `CALLER_PROPERTIES`. The user ID is ignored on an open port: it can be forged.

        The address is empty if the connection closed before ZeroMQ asked for it.
        """
        return Caller(user_id.decode() if self._keyring.locks_clients else "", address.decode(errors="ignore"))
