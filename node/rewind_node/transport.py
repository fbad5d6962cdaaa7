"""The node's sockets: ZeroMQ in, frames out. It decides nothing.

Two ROUTERs are bound, for clients and for peers; a DEALER is connected to each address that the core wants, with a
monitor that tells when the connection comes and goes. `ROUTER_MANDATORY` makes a full queue and a vanished peer errors:
a client to whom something could not be sent is forgotten, so that it asks again, and never left waiting for what was
dropped.

A DEALER lives as long as its first connection: once that has dropped it is closed with what it still had to send, and
another dials. So nothing stale is sent after a cut, for the core gives messages to a link only while it is up. ZeroMQ's
`IMMEDIATE` promises the same and must not be used: with it, a socket that learns of a dropped connection between two
frames of a message ends the process (libzmq 4.3.5, `Assertion failed: !_more (src/fq.cpp)`).

Whether a machine is still there, TCP itself is asked: it sees each byte that is acknowledged, while a heartbeat queues
behind the message before it, however long that takes on a slow line. So connections of machines that have vanished end,
and with them their descriptors. Only links have ZeroMQ's heartbeats as well, for these are quicker, and what is large
passes on bulk links.

A name may stand for addresses of both kinds, of which ZeroMQ dials one: IPv6 where that is asked for and there is any.
So a name that is not reached is dialled as the other kind next.

ZeroMQ signals a socket's news by a descriptor, and only to who has looked for them in vain before. So `poll` asks the
sockets that were used since they were last found empty, and waits for the descriptors of all: `zmq.Poller` would ask
every socket, before it waits and after, with two system calls each.
"""

import errno
import select
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import structlog
import zmq
from zmq.utils.monitor import parse_monitor_message

from rewind_cluster.access.dialling import Approach
from rewind_cluster.names import MESSAGE_BYTES_MAX
from rewind_node.access.gate import CLIENTS, PEERS, Gate
from rewind_node.access.keyring import Keyring
from rewind_node.clients.clients import BULK_SUFFIX, Frames, OnClientMessage, OnMessage
from rewind_node.exits import AddressUnavailableError, NodeExit
from rewind_node.listening import QUEUE_MAX, admit, listen

DRAIN_MESSAGES_MAX = 256  # taken from one socket in one turn: what arrives meanwhile forms the next
CLIENT_QUEUE_MESSAGES = 16  # in ZeroMQ's hands for one client: with the largest answers that is 16 MiB
CLIENT_BACKLOG_BYTES = 8 * 1024 * 1024  # kept here for a client that reads slowly; past it the client is forgotten
BACKLOG_POLL_US = 5000
PEER_QUEUE_MESSAGES = 10_000
RECEIVE_QUEUE_MESSAGES = 1000  # from one client or node: beyond it TCP holds the sender back
NOBLOCK, NOBLOCK_MORE, POLLIN = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE), int(zmq.POLLIN)  # enums are slow
SEND = zmq.backend.Socket.send  # that of `zmq.Socket` has options that are not used here, and takes twice as long
HANDSHAKE_EVENTS = zmq.EVENT_CONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
FIRST_THREAD, SECOND_THREAD = 1, 2  # of ZeroMQ's, as bits: a flood of clients' handshakes does not hold Raft up
HANDSHAKE_MS = 10_000  # a few bytes each way; who has connected and says nothing holds a descriptor for no longer
VANISHED_S = 20  # a machine that has acknowledged nothing for so long is gone: TCP by itself waits for hours
TCP_OPTIONS = (
    (zmq.TCP_KEEPALIVE, 1),
    (zmq.TCP_KEEPALIVE_IDLE, VANISHED_S // 2),
    (zmq.TCP_KEEPALIVE_INTVL, VANISHED_S // 4),
    (zmq.TCP_MAXRT, VANISHED_S * 1000),
)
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
    give_up_s: float  # by when a name is to be reached, else the other kind of its addresses is tried


class Backlog:
    """Messages that wait for one slow client, in order."""

    __slots__ = ("bytes", "messages")

    def __init__(self) -> None:
        self.messages: deque[Frames] = deque()
        self.bytes = 0

    def add(self, frames: Frames) -> None:
        """Put a message at the end."""
        self.messages.append(frames)
        self.bytes += sum(map(len, frames))

    def take(self) -> None:
        """Take the first message off: it has been sent."""
        self.bytes -= sum(map(len, self.messages.popleft()))


class Transport:
    """All sockets of one node."""

    def __init__(
        self, listen: str, peer_listen: str, client_queue_max: int = QUEUE_MAX, keyring: Keyring | None = None
    ) -> None:
        self._keyring = keyring = keyring or Keyring()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=2 if keyring.locks_clients else 1)
        self._context.setsockopt(zmq.AFFINITY, FIRST_THREAD)
        self._gate = Gate(self._context, keyring) if keyring.keys else None
        self._approaches: dict[str, Approach] = {}
        self._ways_by = keyring.keys, keyring.stage
        for option, value in TCP_OPTIONS:
            self._context.setsockopt(option, value)  # of all sockets made from here on
        self._signals = select.poll()
        self._signalled: dict[int, zmq.Socket[bytes]] = {}  # by descriptor
        self._unheard: set[zmq.Socket[bytes]] = set()  # may have news that no signal tells of
        self._dialled: dict[str, Dialled] = {}
        self._reached: set[Dialled] = set()  # those that have had their connection
        self._undiallable: set[str] = set()
        self._sought: set[Dialled] = set()  # names that have not been reached yet
        self._as_ipv6: set[str] = set()  # names that are dialled as such
        self.backlogs: dict[bytes, Backlog] = {}  # by client
        self._clients = self._bind(CLIENTS, "--listen", listen, CLIENT_QUEUE_MESSAGES, client_queue_max)
        self._peers = self._bind(PEERS, "--peer-listen", peer_listen, PEER_QUEUE_MESSAGES, QUEUE_MAX)
        if self._gate is not None:
            for socket in (self._gate.questions, *self._gate.monitors):
                self._watch(socket)

    def _bind(self, port: bytes, flag: str, address: str, send_messages: int, queue_max: int) -> "zmq.Socket[bytes]":
        try:
            listening = listen(flag, address, queue_max)
            socket = self._context.socket(zmq.ROUTER)
            for option, value in (
                (zmq.LINGER, 0),
                (zmq.ROUTER_MANDATORY, 1),
                (zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX),
                (zmq.SNDHWM, send_messages),
                (zmq.RCVHWM, RECEIVE_QUEUE_MESSAGES),
                (zmq.HANDSHAKE_IVL, HANDSHAKE_MS),
                (zmq.USE_FD, listening.fileno()),
            ):
                socket.set(option, value)
            if port == CLIENTS and self._keyring.locks_clients:
                socket.set(zmq.AFFINITY, SECOND_THREAD)
            if self._gate is not None:
                self._gate.lock(socket, port)
            socket.bind(f"tcp://{address}")
        except zmq.ZMQError as error:
            self.close()
            raise AddressUnavailableError(f"cannot listen on {flag} {address}: {error.strerror}") from None
        except NodeExit:
            self.close()
            raise
        listening.detach()  # it is ZeroMQ's, which closes it
        self._watch(socket)
        return socket

    def addresses(self) -> list[str]:
        """Return where clients and peers are listened for, with the ports that the system chose where 0 was given."""
        return [each.get_string(zmq.LAST_ENDPOINT).removeprefix("tcp://") for each in (self._clients, self._peers)]

    def admit_clients(self, admitted: bool) -> None:
        """Let new clients connect, or keep them out; those that are connected are served all the same."""
        admit(int(self._clients.get(zmq.USE_FD)), admitted=admitted)

    def _watch(self, socket: "zmq.Socket[bytes]") -> None:
        descriptor = socket.fileno()
        self._signals.register(descriptor, select.POLLIN)
        self._signalled[descriptor] = socket
        self._unheard.add(socket)

    def _close(self, socket: "zmq.Socket[bytes]") -> None:
        descriptor = socket.fileno()
        self._signals.unregister(descriptor)
        del self._signalled[descriptor]
        self._unheard.discard(socket)
        socket.close(0)

    # Connections.

    def dial(self, wanted: set[str]) -> None:
        """Connect to these addresses and to no others."""
        self._undiallable &= wanted
        if self._sought:
            self._try_other_kind()
        if len(self._dialled) > len(self._reached):
            self._end_vain_handshakes()
        if wanted == self._dialled.keys() and len(wanted) == len(self._approaches):
            return
        self._approaches = {address: each for address, each in self._approaches.items() if address in wanted}
        self._as_ipv6 &= wanted
        for address in wanted - self._dialled.keys() - self._undiallable:
            if address not in self._approaches:  # nobody needs waking: turns come ten times a second at least
                self._approaches[address] = Approach(
                    address.removesuffix(BULK_SUFFIX), self._keyring.ways, lambda: None
                )
            if not self._approaches[address].is_due():
                continue
            try:
                self._dialled[address] = self._connect(address)
            except zmq.ZMQError as error:  # an address of another node, which ends no node but is told once
                if error.errno in (errno.EMFILE, errno.ENFILE):
                    break  # no fault of the address: the next turn tries again
                self._undiallable.add(address)
                structlog.get_logger().warning("cannot dial an address", address=address, reason=str(error))
        for address in self._dialled.keys() - wanted:
            self._disconnect(self._dialled.pop(address))
        self._tell_rebuffs()

    def _end_vain_handshakes(self) -> None:
        for address in [address for address in self._dialled if self._approaches[address].is_in_vain()]:
            self._approaches[address].failed(denied=False)
            self._disconnect(self._dialled.pop(address))

    def _tell_rebuffs(self) -> None:
        self._keyring.rebuffs = {address: each.rebuff for address, each in self._approaches.items() if each.rebuff}

    def _try_other_kind(self) -> None:
        """Let go of names that were not reached in time: they are dialled anew, as the other kind of address."""
        now_s = time.monotonic()
        for dialled in [each for each in self._sought if now_s >= each.give_up_s]:
            self._unheard.add(dialled.monitor)  # asking takes its signals in as well
            if not dialled.monitor.poll(0):  # else it has just been reached
                self._as_ipv6 ^= {dialled.address}
                self._disconnect(self._dialled.pop(dialled.address))

    def _connect(self, address: str) -> Dialled:
        place = address.removesuffix(BULK_SUFFIX)
        socket = self._context.socket(zmq.DEALER)
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX),
            (zmq.SNDHWM, PEER_QUEUE_MESSAGES),
            (zmq.RCVHWM, PEER_QUEUE_MESSAGES),
            (zmq.HEARTBEAT_IVL, HEARTBEAT_IVL_MS if place == address else 0),
            (zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS),
            (zmq.RECONNECT_IVL, RECONNECT_IVL_MS),
            (zmq.RECONNECT_IVL_MAX, RECONNECT_IVL_MAX_MS),
            (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS),
            (zmq.IPV6, 1 if address.startswith("[") or place in self._as_ipv6 else 0),
        ):
            socket.set(option, value)
        self._approaches[address].prepare(socket)
        monitor: zmq.Socket[bytes] | None = None
        try:
            monitor = socket.get_monitor_socket(HANDSHAKE_EVENTS)
            socket.connect(f"tcp://{place}")
        except zmq.ZMQError:
            socket.disable_monitor()
            if monitor is not None:
                monitor.close(0)
            socket.close(0)
            raise
        self._watch(socket)
        self._watch(monitor)
        dialled = Dialled(address, socket, monitor, time.monotonic() + CONNECT_TIMEOUT_MS / 1000)
        if place == address and _is_named(place):
            self._sought.add(dialled)
        return dialled

    def _disconnect(self, dialled: Dialled) -> None:
        self._reached.discard(dialled)
        self._sought.discard(dialled)
        dialled.socket.disable_monitor()
        self._close(dialled.monitor)
        self._close(dialled.socket)

    # A turn.

    def poll(self, timeout_us: int) -> set[object]:
        """Wait until something arrives, at most `timeout_us`; return the sockets that may have something."""
        if self.backlogs:
            timeout_us = min(timeout_us, BACKLOG_POLL_US)
        ready: set[Any] = set()
        if self._unheard:
            for socket, _ in zmq.zmq_poll([(socket, POLLIN) for socket in self._unheard], 0):
                ready.add(socket)
        # Rounded up: rounding down would spin through the last millisecond before every deadline.
        for descriptor, _ in self._signals.poll(0 if ready else -(-max(0, timeout_us) // 1000)):
            ready.add(self._signalled[descriptor])  # not asked, for the signal is hardly ever of anything but a message
        self._unheard = ready
        return set(ready)

    def receive_links(
        self,
        ready: set[object],
        on_up: Callable[[str], None],
        on_down: Callable[[str], None],
        on_message: Callable[[str, Frames], None],
    ) -> None:
        """Hand over what happened on the connections that this node dialled: up, what arrived, down."""
        if self._gate is not None:
            self._keep_gate(self._gate, ready, on_down)
        for dialled in list(self._dialled.values()):
            dropped = dialled.monitor in ready and self._has_dropped(dialled, on_up)
            if dropped or dialled.socket in ready:
                for frames in self._messages(dialled.socket):
                    on_message(dialled.address, frames)
            if dropped:
                self._drop(dialled, on_down)

    def _drop(self, dialled: Dialled, on_down: Callable[[str], None]) -> None:
        was_up = dialled in self._reached
        self._disconnect(self._dialled.pop(dialled.address))  # `dial` makes another
        if was_up:
            on_down(dialled.address)

    def _keep_gate(self, gate: Gate, ready: set[object], on_down: Callable[[str], None]) -> None:
        """Answer handshakes, and end links that were dialled in a way that is not allowed any more."""
        if gate.questions in ready:
            for question in self._messages(gate.questions):
                self._try_send(gate.questions, gate.answer(question))
        for monitor, port in gate.monitors.items():
            if monitor in ready:
                for event in self._messages(monitor):
                    gate.failed(port, event)
        keyring = self._keyring
        if self._ways_by != (keyring.keys, keyring.stage):
            self._ways_by = keyring.keys, keyring.stage
            for dialled in list(self._dialled.values()):
                if self._approaches[dialled.address].way not in keyring.ways():
                    self._drop(dialled, on_down)

    def _has_dropped(self, dialled: Dialled, on_up: Callable[[str], None]) -> bool:
        """Look at what a monitor tells; return whether the connection is gone."""
        approach = self._approaches[dialled.address]
        for told in self._messages(dialled.monitor):
            event = parse_monitor_message(told)["event"]
            if event == zmq.EVENT_CONNECTED:
                approach.connected()
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                approach.succeeded()
                self._tell_rebuffs()
                self._reached.add(dialled)
                self._sought.discard(dialled)
                on_up(dialled.address)
            else:
                if dialled not in self._reached:
                    approach.failed(denied=False)
                return True
        return False

    def receive(self, ready: set[object], on_peer: OnMessage, on_client: OnClientMessage) -> None:
        """Hand over messages of nodes that dialled this one, then those of clients."""
        if self._peers in ready:
            for route, *frames in self._messages(self._peers):
                if frames:
                    on_peer(route, frames)
        if self._clients in ready:
            for route, *frames in self._messages(self._clients):
                if frames and self._gate is not None:
                    on_client(route, frames, self._gate.caller(self._last_frame))
                elif frames:
                    on_client(route, frames)

    def _messages(self, socket: "zmq.Socket[bytes]") -> Iterator[Frames]:
        """Yield what waits at a socket, as much as a turn takes.

        Whether there is more is asked: to be told by an exception takes twice as long. And each frame says whether
        others follow, which `recv_multipart` asks the socket: that takes half as long again.
        """
        for _ in range(DRAIN_MESSAGES_MAX):
            try:
                frame = socket.recv(NOBLOCK, copy=False)
            except zmq.Again:
                break
            frames = [frame.bytes]
            while frame.more:
                frame = socket.recv(NOBLOCK, copy=False)
                frames.append(frame.bytes)
            self._last_frame: zmq.Frame = frame  # it knows its connection
            yield frames
            if not zmq.zmq_poll([(socket, POLLIN)], 0):
                break
        else:
            return
        self._unheard.discard(socket)

    def send_links(self, messages: Iterable[tuple[str, Frames]]) -> None:
        """Send to nodes that this one dialled. What cannot be sent now is dropped: consensus sends it again."""
        for address, frames in messages:
            dialled = self._dialled.get(address)
            if dialled is not None:
                self._try_send(dialled.socket, frames)

    def send_peers(self, messages: Iterable[tuple[bytes, Frames]]) -> None:
        """Answer nodes that dialled this one."""
        for route, frames in messages:
            self._try_send(self._peers, [route, *frames])

    def send_clients(self, messages: Iterable[tuple[bytes, Frames]], on_gone: Callable[[bytes], None]) -> None:
        """Send to clients; `on_gone` is told of each that has vanished, or reads too slowly for its backlog."""
        for route, frames in messages:
            if route in self.backlogs:
                self.backlogs[route].add(frames)
                continue
            sent = self._try_send(self._clients, [route, *frames])
            if sent == zmq.EAGAIN:
                self.backlogs[route] = Backlog()
                self.backlogs[route].add(frames)
            elif sent:
                on_gone(route)
        for route, backlog in list(self.backlogs.items()):
            if backlog.bytes > CLIENT_BACKLOG_BYTES:
                del self.backlogs[route]
                on_gone(route)

    def send_backlogs(self, on_gone: Callable[[bytes], None]) -> None:
        """Send what clients have room for by now of what waits for them."""
        for route in list(self.backlogs):
            self._send_backlog(route, on_gone)

    def _send_backlog(self, route: bytes, on_gone: Callable[[bytes], None]) -> None:
        backlog = self.backlogs[route]
        while backlog.messages:
            sent = self._try_send(self._clients, [route, *backlog.messages[0]])
            if sent == zmq.EAGAIN:
                return
            if sent:
                on_gone(route)
                break
            backlog.take()
        del self.backlogs[route]

    def _try_send(self, socket: "zmq.Socket[bytes]", frames: Frames) -> int:
        """Return 0 if the message was taken, EAGAIN if the queue is full, EHOSTUNREACH if nobody is there any more."""
        self._unheard.add(socket)  # sending takes signals in as well
        try:
            for frame in frames[:-1]:
                SEND(socket, frame, NOBLOCK_MORE)
            SEND(socket, frames[-1], NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                return int(error.errno)
            raise
        return 0

    def close(self) -> None:
        """Close everything; what is queued is dropped."""
        for dialled in self._dialled.values():
            self._disconnect(dialled)
        self._dialled.clear()
        if self._gate is not None:
            self._gate.close()
        self._context.destroy(0)


def _is_named(address: str) -> bool:
    """Return whether an address has a host's name in it, not an IP address."""
    host = address.rpartition(":")[0]
    return not host.startswith("[") and not host.replace(".", "").isdigit()
