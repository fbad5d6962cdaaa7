"""Encrypted ports: no unauthenticated message reaches the core, before or during a handshake."""

import random
import select
import socket
from contextlib import ExitStack, suppress

import pytest
import zmq
from structlog.testing import capture_logs
from waiting import until

from rewind_cluster.access.dialling import ConnectionAttempts, Curve, HandshakeFailure, Port, probe
from rewind_cluster.access.keys import ClusterKey, KeyPair
from rewind_cluster.access.users import Access
from rewind_node.keys.keyring import Keyring, Stage
from rewind_node.network.transport import Transport

KEY, OTHER = ClusterKey.of("ab" * 32), ClusterKey.of("cd" * 32)
AS_ADMINISTRATOR, AS_NODE = Curve(KEY.clients_port.public, KEY.administrator), Curve(KEY.peers_port.public, KEY.node)
CLIENTS, PEERS = 0, 1
GREETING_BYTES, HELLO_BYTES, INITIATE_BYTES = 64, 202, 290


class Ports:
    """A node's sockets, turned by the test."""

    def __init__(self, stack, *keys, **how):
        self.stack = stack
        self.keyring = Keyring(keys, **how)
        self.keyring.access, self.keyring.access_is_current = Access(), True
        self.transport = Transport("127.0.0.1:0", "127.0.0.1:0", keyring=self.keyring)
        self.addresses = self.transport.addresses()
        self.context = zmq.Context()
        stack.callback(self.transport.close)
        stack.callback(self.context.destroy, 0)
        self.heard, self.wanted, self.up, self.dealers = [], set(), set(), []

    def turn(self):
        self.transport.dial(self.wanted)
        ready = self.transport.poll(1000)
        self.transport.receive_links(ready, self.up.add, self.up.remove, print)
        self.transport.receive(ready, *[lambda *message: self.heard.append(message)] * 2)

    def until(self, condition, *others):
        until(condition, meanwhile=lambda: [each.turn() for each in (self, *others)])

    def knock(self, address, way, text=b"knock"):
        """Dial and send; return something that shows whether the connection has ended."""
        dealer = self.context.socket(zmq.DEALER)
        dealer.set(zmq.RECONNECT_IVL, -1)
        ConnectionAttempts(address, lambda: [way], print).prepare(dealer)
        monitor = dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        self.stack.callback(dealer.disable_monitor)
        self.dealers += [dealer, monitor]
        dealer.connect(f"tcp://{address}")
        with suppress(zmq.Again):
            dealer.send(text, zmq.NOBLOCK)
        return lambda: monitor.poll(0)

    def line(self, port):
        return socket.create_connection(("127.0.0.1", int(self.addresses[port].rpartition(":")[2])))

    def relay(self, port, way, flip=None):
        """Dial through a proxy that may change one byte on the way in; return all that the dialler has sent."""
        sent, count = bytearray(), len(self.heard)
        with socket.create_server(("127.0.0.1", 0)) as proxy:
            self.knock(f"127.0.0.1:{proxy.getsockname()[1]}", way)
            with proxy.accept()[0] as dialler, self.line(port) as node, suppress(ConnectionError):

                def is_over():
                    for source in select.select([dialler, node], [], [], 0)[0]:
                        if not (data := bytearray(source.recv(4096))):
                            return True
                        if source is dialler:
                            if flip is not None and 0 <= flip - len(sent) < len(data):
                                data[flip - len(sent)] ^= 1
                            sent.extend(data)
                        (node if source is dialler else dialler).sendall(data)
                    return len(self.heard) > count

                self.until(is_over)
        return bytes(sent)

    def throw(self, port, data):
        """Send bytes, and wait until the node has hung up."""
        with self.line(port) as line, suppress(OSError):
            line.sendall(data)
            self.turn()
            line.shutdown(socket.SHUT_WR)
            self.until(lambda: select.select([line], [], [], 0)[0] and not line.recv(4096))


@pytest.fixture
def logs():
    with capture_logs() as lines:
        yield lines


@pytest.fixture
def make_ports(logs):  # noqa: ARG001 - before anything is logged
    with ExitStack() as stack:
        yield lambda *keys, **how: Ports(stack, *keys, **how)


@pytest.fixture
def ports(make_ports):
    return make_ports(KEY)


def test_a_message_comes_with_the_key_that_was_proved_and_its_host(ports):
    ports.knock(ports.addresses[CLIENTS], AS_ADMINISTRATOR)

    ports.until(lambda: ports.heard)

    assert ports.heard[0][1:] == ([b"knock"], (KEY.administrator.public, "127.0.0.1"))


@pytest.mark.parametrize(
    ("port", "way"),
    [
        (CLIENTS, None),
        (CLIENTS, AS_ADMINISTRATOR._replace(own=OTHER.administrator)),
        (CLIENTS, AS_ADMINISTRATOR._replace(own=KeyPair(KEY.administrator.public, OTHER.secret))),
        (CLIENTS, AS_NODE),
        (PEERS, None),
        (PEERS, AS_ADMINISTRATOR),
        (PEERS, AS_NODE._replace(own=OTHER.node)),
    ],
)
def test_an_unknown_key_is_refused_before_any_message_is_received(ports, port, way):
    ports.until(ports.knock(ports.addresses[port], way))

    assert ports.heard == []


@pytest.mark.slow
def test_no_connection_is_accepted_without_a_zap_handler(ports):
    ports.transport._authenticator.zap_socket.unbind("inproc://zeromq.zap.01")

    ports.until(ports.knock(ports.addresses[CLIENTS], AS_ADMINISTRATOR))

    assert ports.heard == []


@pytest.mark.slow
@pytest.mark.parametrize(("port", "way"), [(CLIENTS, AS_ADMINISTRATOR), (PEERS, AS_NODE)])
def test_no_replayed_changed_or_made_up_handshake_leads_in_or_floods_the_log(ports, logs, port, way):
    chance = random.Random(port)
    recorded = ports.relay(port, way)
    older = [b"\x01\x00\x06\x00knock", b"\xff" + bytes(7) + b"\x01\x7f\x01\x05\x00\x00\x00\x05knock"]  # ZMTP 1 and 2
    endless = recorded[:GREETING_BYTES] + b"\x06" + b"\x7f" * 8
    thrown = [recorded, *older, endless, b"GET / HTTP/1.1\r\n\r\n"]
    for _ in range(120):
        cut = chance.randrange(len(recorded))
        thrown.append(recorded[:cut] + chance.randbytes(chance.choice((0, 1, 9, 300))) + recorded[cut + 1 :][:cut])
    proved = GREETING_BYTES + HELLO_BYTES

    for data in thrown:
        ports.throw(port, data)
    for flip in chance.sample([*range(proved - 119, proved), *range(proved + 10, proved + INITIATE_BYTES)], 30):
        ports.relay(port, way, flip)
    assert len(ports.heard) == 1
    ports.relay(port, way)

    assert len(ports.heard) == 2
    assert b"knock" not in recorded
    assert len(logs) <= 7  # three reasons, in two minutes at most


def test_a_probe_detects_a_port_s_protocol(make_ports):
    half_open = make_ports(KEY, insecure=True, stage=Stage.SECURE)

    assert list(map(probe, half_open.addresses)) == [Port.PLAIN, Port.ENCRYPTED]


def test_a_plain_link_ends_when_the_cluster_is_secure_and_is_not_dialled_again(ports, make_ports):
    plain = make_ports()
    ports.wanted = {plain.addresses[PEERS]}
    ports.until(lambda: ports.up, plain)

    ports.keyring.stage = Stage.SECURE

    ports.until(lambda: list(ports.keyring.handshake_failures.values()) == [HandshakeFailure.PLAIN], plain)
    assert not ports.up


@pytest.mark.slow
def test_a_link_by_a_secret_ends_with_it_and_comes_back_with_it(make_ports):
    ports, old = make_ports(KEY, OTHER, stage=Stage.SECURE), make_ports(OTHER)
    ports.wanted = {old.addresses[PEERS]}
    ports.until(lambda: ports.up, old)

    ports.keyring.keys = (KEY,)
    ports.until(
        lambda: list(ports.keyring.handshake_failures.values()) == [HandshakeFailure.OTHER_KEY] and not ports.up, old
    )
    ports.keyring.keys = (KEY, OTHER)

    ports.until(lambda: ports.up and not ports.keyring.handshake_failures, old)


def test_an_unknown_key_gets_through_to_be_asked_to_wait_while_the_users_are_not_current(ports):
    ports.keyring.access_is_current = False

    has_ended = ports.knock(ports.addresses[CLIENTS], Curve(KEY.clients_port.public, OTHER.administrator))
    ports.until(lambda: ports.heard or has_ended())

    assert ports.heard
