"""The receive limit: no queue length aborts a node, and a connection's unread bytes are bounded."""

import os
import socket
import subprocess
import sys
from contextlib import closing

import pytest
import zmq
from waiting import until
from zmq.utils.monitor import parse_monitor_message

from rewind_cluster.util.traffic import traffic_on
from rewind_node.network import receive_limit
from rewind_node.network.listening import local_port
from rewind_node.network.receive_limit import CURVE_BYTES, Backlog, ReceiveLimit, wire_bytes
from rewind_node.network.transport import Transport

MIB = 1024 * 1024
# The greeting and the `READY` command of a DEALER (RFC 37/ZMTP), a message of one byte, and a heartbeat.
HANDSHAKE = (b"\xff" + bytes(8) + b"\x7f\x03\x01NULL").ljust(
    64, b"\0"
) + b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06DEALER"
MESSAGE, HEARTBEAT = b"\0\x01x", b"\x04\x07\x04PING\0\0"
# The loop of this transport reads nothing until its input is closed, and then as many messages as it is given.
STALLED = """
import sys
from rewind_node.network.transport import Transport
transport, left = Transport("127.0.0.1:0", "127.0.0.1:0"), [None] * int(sys.argv[1])
print(*transport.addresses(), flush=True)
sys.stdin.read()
while left:
    transport.receive(transport.poll(1000), lambda *_: left.pop(), lambda *_: left.pop())
transport.close()
"""


def connect(address):
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)))
    connection.sendall(HANDSHAKE)
    received = b""
    while b"READY" not in received:
        received += connection.recv(1000)
    return connection


@pytest.mark.parametrize("port", [0, 1], ids=["clients", "peers"])
def test_a_connection_that_breaks_behind_a_long_queue_with_heartbeats_ends_no_process(port):
    count = 20_000
    with subprocess.Popen([sys.executable, "-c", STALLED, str(count)], stdin=-1, stdout=-1, text=True) as node:
        try:
            address = node.stdout.readline().split()[port]
            with connect(address) as connection:
                connection.sendall((MESSAGE * 100 + HEARTBEAT) * (count // 100))
                connection.recv(1, socket.MSG_PEEK)  # With an unread answer, closing resets the connection.
            connect(address).close()  # ZeroMQ's thread has now seen the reset.
            node.stdin.close()

            until(lambda: node.poll() is not None, limit_s=20)
        finally:
            node.kill()

    assert node.returncode == 0


def test_no_socket_of_a_node_has_zeromqs_receive_limit():
    with closing(Transport("127.0.0.1:0", "127.0.0.1:0")) as transport:
        transport.dial({transport.addresses()[1]})

        assert {each.get(zmq.RCVHWM) for each in transport._poller._sockets.values()} == {0}


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_the_count_of_read_bytes_is_what_the_kernel_has_received(is_encrypted):
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
        if is_encrypted:
            dealer.curve_serverkey, router.curve_secretkey = zmq.curve_keypair()
            dealer.curve_publickey, dealer.curve_secretkey = zmq.curve_keypair()
            router.curve_server = True
        dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
        dealer.send(b"first")
        descriptor = int(router.recv_multipart(copy=False)[-1].get(receive_limit.DESCRIPTOR_PROPERTY.decode()))
        before, count = traffic_on(descriptor).received, 0

        for size in (0, 221, 222, 223, 254, 255, 256, 100_000):
            dealer.send_multipart([b"header", bytes(size)])
            count += wire_bytes(router.recv_multipart()[1:], CURVE_BYTES * is_encrypted)

        assert traffic_on(descriptor).received - before == count


class Flooded:
    """A transport with a limit of 1 MiB and a message of that size, and a connection that sends all that it can."""

    def __init__(self, transport, unit):
        self._transport, self._unit, self._unsent = transport, unit, b""
        self.sent = self.read = self.memory = 0
        self.connection = connect(transport.addresses()[0])
        self.connection.setblocking(False)
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 * 1024)
        port = local_port(transport._clients.get(zmq.USE_FD))
        self.limit = ReceiveLimit({port: MIB}, transport._read_counts, transport._poller)

    def check(self):
        self.limit._lowest_bytes = -2 * MIB
        descriptors = max(map(int, os.listdir("/proc/self/fd"))) + 1  # noqa: PTH208 - the names are numbers
        self.limit.observe(descriptors, self.memory + 1)

    def send(self):
        """Check the backlog, send some more, and return whether the kernel has taken any."""
        self.check()
        self._unsent = self._unsent or self._unit
        try:
            count = self.connection.send(self._unsent)
        except BlockingIOError:
            return False
        self._unsent, self.sent = self._unsent[count:], self.sent + count
        return True

    def receive(self):
        def count(*_):
            self.read += 1

        self._transport.receive(self._transport.poll(1000), count, count)
        self.check()


@pytest.fixture
def flood(monkeypatch):
    monkeypatch.setattr(receive_limit, "BACKLOG_BYTES_MAX", MIB)
    monkeypatch.setattr(receive_limit, "GROWTH_BYTES", MIB)
    with closing(Transport("127.0.0.1:0", "127.0.0.1:0")) as transport:
        made = []
        yield lambda unit: made.append(Flooded(transport, unit)) or made[-1]
        made[0].connection.close()


@pytest.mark.parametrize("flags", [b"\2", b"\3"], ids=["messages", "one message without an end"])
def test_a_sender_must_wait_while_the_loop_reads_nothing(flood, flags):
    flooded = flood(flags + (50_000).to_bytes(8) + bytes(50_000))

    until(lambda: (not flooded.send() and flooded.limit._has_paused) or flooded.sent > 8 * MIB)
    for _ in range(200):
        flooded.send()

    assert 2 * MIB < flooded.sent < 3 * MIB


def test_a_paused_connection_goes_on_without_a_loss_once_the_loop_reads(flood):
    unit = b"\2" + (50_000).to_bytes(8) + bytes(50_000)
    flooded = flood(unit)
    until(lambda: not flooded.send() and flooded.limit._has_paused)

    until(lambda: flooded.read == flooded.sent // len(unit), meanwhile=flooded.receive)

    assert not flooded.limit._has_paused


def test_a_sender_that_cannot_be_paused_is_disconnected(flood):
    flooded = flood(b"\2" + (50_000).to_bytes(8) + bytes(50_000))
    flooded.connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 255)

    with pytest.raises(ConnectionError):
        until(lambda: flooded.send() and flooded.sent > 8 * MIB)


def test_a_small_backlog_is_paused_once_the_process_has_grown_much_behind_the_loop(flood):
    flooded = flood(MESSAGE * 1000)
    flooded.check()
    flooded.memory += 2 * receive_limit.QUEUED_MEMORY_BYTES_MAX

    until(lambda: (not flooded.send() and flooded.limit._has_paused) or flooded.sent > 8 * MIB)

    assert flooded.sent < MIB
    until(lambda: not flooded.limit._has_paused, meanwhile=flooded.receive)


def test_a_running_loop_always_gets_the_rest_of_a_large_message():
    backlog = Backlog(16 * MIB, 0, 0, 0.0)
    backlog.update(15 * MIB, 0, 0.0)

    assert not backlog.must_wait(is_short_of_memory=True, is_stalled=False)
    assert backlog.must_wait(is_short_of_memory=True, is_stalled=True)


def test_a_year_of_heartbeats_is_no_backlog():
    year_s, backlog = 365 * 86_400, Backlog(16 * MIB, 0, 0, 0.0)

    backlog.update(2 * year_s * (len(HEARTBEAT) + CURVE_BYTES), 0, year_s)

    assert backlog.bytes == 0


def test_a_link_with_heartbeats_has_no_connection_left_when_its_socket_is_closed(monkeypatch):
    with closing(Transport("127.0.0.1:0", "127.0.0.1:0")) as transport:
        up, events, close = [], [], transport._poller.close
        transport.dial({transport.addresses()[1]})
        until(lambda: up, meanwhile=lambda: transport.receive_links(transport.poll(1000), up.append, print, print))
        link = transport._links._by_address[up[0]]

        def noting_events(each):
            if each is link.monitor:
                events.append(parse_monitor_message(each.recv_multipart(zmq.NOBLOCK))["event"])
            close(each)

        monkeypatch.setattr(transport._poller, "close", noting_events)
        monkeypatch.setattr("rewind_cluster.util.hanging_up.WAIT_MS", 20_000)
        transport.dial(set())

    assert events == [zmq.EVENT_DISCONNECTED]
