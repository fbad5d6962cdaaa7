"""Outgoing connections (links): one DEALER each, with a monitor that reports connects and disconnects.

A DEALER lives as long as its first connection. When that drops, it is closed with its unsent messages, and a new one
dials. The core gives messages to a link only while it is up, so nothing stale is sent after a network partition.
ZeroMQ's `IMMEDIATE` promises the same and must not be used: with it, a socket that learns of a dropped connection
between two frames of a message aborts the process (libzmq 4.3.5, `Assertion failed: !_more (src/fq.cpp)`).
"""

import errno
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import structlog
import zmq
from zmq.utils.monitor import parse_monitor_message

from rewind_cluster.access.dialling import ConnectionAttempts
from rewind_cluster.names import MESSAGE_BYTES_MAX
from rewind_node.connections.frames import BULK_SUFFIX, Frames
from rewind_node.keys.keyring import Keyring
from rewind_node.transport.poller import Poller
from rewind_node.transport.resolver import EndpointPicker

PEER_QUEUE_MESSAGES = 10_000
HANDSHAKE_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
CONNECT_TIMEOUT_MS = 2000
HEARTBEAT_IVL_MS = 500
HEARTBEAT_TIMEOUT_MS = 1500
RECONNECT_IVL_MS = 50
RECONNECT_IVL_MAX_MS = 500


@dataclass(frozen=True, slots=True)
class Dialled:
    """One outgoing connection."""

    address: str
    socket: zmq.Socket[bytes]
    monitor: zmq.Socket[bytes]
    endpoint: str  # the IP address and port behind the address


class Links:
    """The links of one node, by the addresses that its core wants."""

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", poller: Poller, keyring: Keyring) -> None:
        self._context = context
        self._poller = poller
        self._keyring = keyring
        self._resolver = EndpointPicker()
        self._approaches: dict[str, ConnectionAttempts] = {}
        self._ways_by = keyring.keys, keyring.stage
        self._dialled: dict[str, Dialled] = {}
        self._reached: set[Dialled] = set()  # those that have had their connection
        self._undiallable: set[str] = set()

    def dial(self, wanted: set[str]) -> None:
        """Connect to these addresses and to no others."""
        self._undiallable &= wanted
        if len(self._dialled) > len(self._reached):
            self._end_stalled_handshakes()
            self._follow_names()
        if wanted == self._dialled.keys() and len(wanted) == len(self._approaches):
            return
        self._approaches = {address: each for address, each in self._approaches.items() if address in wanted}
        self._resolver.keep(set(map(_place, wanted)))
        for address in wanted - self._dialled.keys() - self._undiallable:
            if address not in self._approaches:  # no wake-up needed: the loop runs at least ten times a second
                self._approaches[address] = ConnectionAttempts(_place(address), self._keyring.mechanisms, lambda: None)
            endpoint = self._resolver.endpoint(_place(address))
            if endpoint is None or not self._approaches[address].is_due():
                continue
            try:
                self._dialled[address] = self._connect(address, endpoint)
            except zmq.ZMQError as error:  # another node's bad address is not fatal, and is logged once
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    break  # no fault of the address: the next turn tries again
                self._undiallable.add(address)
                structlog.get_logger().warning("cannot dial an address", address=address, reason=str(error))
        for address in self._dialled.keys() - wanted:
            self._disconnect(self._dialled.pop(address))
        self._publish_handshake_failures()

    def _end_stalled_handshakes(self) -> None:
        for address in [address for address in self._dialled if self._approaches[address].is_foreign_server()]:
            self._approaches[address].failed(denied=False)
            self._disconnect(self._dialled.pop(address))

    def _follow_names(self) -> None:
        """Close the links that have not connected and whose host name now resolves to another address."""
        for dialled in set(self._dialled.values()) - self._reached:
            if self._poller.has_news(dialled.monitor):
                continue  # it may just have been reached
            if self._resolver.endpoint(_place(dialled.address)) != dialled.endpoint:
                self._disconnect(self._dialled.pop(dialled.address))

    def _publish_handshake_failures(self) -> None:
        self._keyring.handshake_failures = {
            address: each.handshake_failure for address, each in self._approaches.items() if each.handshake_failure
        }

    def _connect(self, address: str, endpoint: str) -> Dialled:
        socket = self._context.socket(zmq.DEALER)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX),
            (zmq.SNDHWM, PEER_QUEUE_MESSAGES),
            (zmq.RCVHWM, PEER_QUEUE_MESSAGES),
            (zmq.HEARTBEAT_IVL, 0 if address.endswith(BULK_SUFFIX) else HEARTBEAT_IVL_MS),
            (zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS),
            (zmq.RECONNECT_IVL, RECONNECT_IVL_MS),
            (zmq.RECONNECT_IVL_MAX, RECONNECT_IVL_MAX_MS),
            (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS),
            (zmq.IPV6, 1 if endpoint.startswith("[") else 0),
        ):
            socket.set(option, value)
        self._approaches[address].prepare(socket)
        monitor: zmq.Socket[bytes] | None = None
        try:
            monitor = socket.get_monitor_socket(HANDSHAKE_EVENTS)
            socket.connect(f"tcp://{endpoint}")
        except zmq.ZMQError:
            socket.disable_monitor()
            if monitor is not None:
                monitor.close(0)
            socket.close(0)
            raise
        self._poller.watch(socket)
        self._poller.watch(monitor)
        return Dialled(address, socket, monitor, endpoint)

    def _disconnect(self, dialled: Dialled) -> None:
        self._reached.discard(dialled)
        dialled.socket.disable_monitor()
        self._poller.close(dialled.monitor)
        self._poller.close(dialled.socket)

    def receive(
        self,
        ready: set[object],
        on_up: Callable[[str], None],
        on_down: Callable[[str], None],
        on_message: Callable[[str, Frames], None],
    ) -> None:
        """Call back with each link's events, in order: up, received messages, down."""
        for dialled in list(self._dialled.values()):
            dropped = dialled.monitor in ready and self._has_dropped(dialled, on_up)
            if dropped or dialled.socket in ready:
                for frames in self._poller.messages(dialled.socket):
                    on_message(dialled.address, frames)
            if dropped:
                self._drop(dialled, on_down)

    def _drop(self, dialled: Dialled, on_down: Callable[[str], None]) -> None:
        was_up = dialled in self._reached
        self._disconnect(self._dialled.pop(dialled.address))  # `dial` makes another
        if was_up:
            on_down(dialled.address)

    def follow_keys(self, on_down: Callable[[str], None]) -> None:
        """Close the links whose key, or lack of one, the keyring no longer allows."""
        keyring = self._keyring
        if self._ways_by != (keyring.keys, keyring.stage):
            self._ways_by = keyring.keys, keyring.stage
            for dialled in list(self._dialled.values()):
                if self._approaches[dialled.address].mechanism not in keyring.mechanisms():
                    self._drop(dialled, on_down)

    def _has_dropped(self, dialled: Dialled, on_up: Callable[[str], None]) -> bool:
        """Handle a monitor's events; return whether the connection has dropped."""
        approach = self._approaches[dialled.address]
        for frames in self._poller.messages(dialled.monitor):
            event = parse_monitor_message(frames)["event"]
            if event == zmq.EVENT_CONNECTED:
                approach.connected()
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                approach.succeeded()
                self._publish_handshake_failures()
                self._reached.add(dialled)
                self._resolver.reached(_place(dialled.address))
                on_up(dialled.address)
            else:
                if dialled not in self._reached:
                    approach.failed(denied=False)
                return True
        return False

    def send(self, messages: Iterable[tuple[str, Frames]]) -> None:
        """Send by address. What cannot be sent now is dropped: consensus sends it again."""
        for address, frames in messages:
            dialled = self._dialled.get(address)
            if dialled is not None:
                self._poller.try_send(dialled.socket, frames)

    def close(self) -> None:
        """Close all links."""
        for dialled in self._dialled.values():
            self._disconnect(dialled)
        self._dialled.clear()


def _place(address: str) -> str:
    """Return the `HOST:PORT` of a link, which may be a bulk link."""
    return address.removesuffix(BULK_SUFFIX)
