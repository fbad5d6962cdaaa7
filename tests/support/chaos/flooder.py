"""A client that sends reads to some nodes as fast as it can, with ZeroMQ's heartbeats and without any limit.

Arguments: `reading` or `deaf`, which never takes an answer, and the nodes' addresses. It runs until it is killed.
"""

import sys
from contextlib import suppress

import zmq

from rewind_cluster import feature_levels
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Hello, ReadStream
from rewind_cluster.wire import PROTOCOL_VERSIONS, UINT_MAX

BURST = 1000
HELLO = CLIENT_CODEC.encode(Hello(list(PROTOCOL_VERSIONS), "", "flooder", 0, {}, None, "", feature_levels.PROGRAM))
READ = CLIENT_CODEC.encode(ReadStream(1, 1, 1, "flooded", None, 100, 65_536, False, False, 0, UINT_MAX))


def flood(addresses, *, is_reading):
    context, sockets = zmq.Context(), []
    for address in addresses:
        sockets.append(socket := context.socket(zmq.DEALER))
        socket.set(zmq.HEARTBEAT_IVL, 10)
        socket.set(zmq.HEARTBEAT_TIMEOUT, 0)
        socket.connect(f"tcp://{address}")
    while True:
        for socket, _ in zmq.zmq_poll([(each, zmq.POLLOUT) for each in sockets], 100):
            with suppress(zmq.Again):
                socket.send(HELLO, zmq.NOBLOCK)  # A node forgets a client that lets its answers pile up.
                for _ in range(BURST):
                    socket.send(READ, zmq.NOBLOCK)
            with suppress(zmq.Again):
                for _ in range(2 * BURST * is_reading):
                    socket.recv(zmq.NOBLOCK)


if __name__ == "__main__":
    flood(sys.argv[2:], is_reading=sys.argv[1] == "reading")
