"""The end of a connection with ZeroMQ's heartbeats, which must come before its socket is closed.

While a socket closes, libzmq 4.3.5 treats its queue as full. If a message and a reset arrive just then, a heartbeat
that is due aborts the process (`!_io_error` in `stream_engine_base.cpp`). Without a connection there is no heartbeat.
"""

import socket
import sys

import zmq
from zmq.utils.monitor import parse_monitor_message

from rewind_cluster.util.traffic import with_borrowed

WAIT_MS = 100  # ZeroMQ's thread needs microseconds, unless the machine is overloaded.


def hang_up(monitor: zmq.Socket[bytes], descriptor: int | None, endpoint: str) -> None:
    """End a dialling socket's connection to `endpoint`, if it has one, and wait until ZeroMQ has noticed.

    `descriptor` is that of the connection, as of the last event that was read from the socket's monitor. This relies
    on Linux, where a socket whose input is shut down becomes readable, and still sends what it was given.
    """
    while monitor.poll(0):
        event = parse_monitor_message(monitor.recv_multipart())
        if event["event"] in (zmq.EVENT_CONNECTED, zmq.EVENT_DISCONNECTED):
            descriptor = event["value"] if event["event"] == zmq.EVENT_CONNECTED else None

    def shut_down(connection: socket.SocketType) -> None:
        # ZeroMQ reports a disconnection before it closes the descriptor, which the program may then reuse.
        if connection.getpeername()[1:2] == (int(endpoint.rpartition(":")[2]),) and not monitor.poll(0):
            connection.shutdown(socket.SHUT_RD)
            monitor.poll(WAIT_MS)

    if descriptor is not None and sys.platform == "linux":
        with_borrowed(descriptor, shut_down)
