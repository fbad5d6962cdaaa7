"""The pair of sockets by which a thread that waits in `select` is woken."""

import socket


def wake_sockets() -> tuple[socket.socket, socket.socket]:
    """Return the reading end, which blocks whatever the default timeout is, and the writing end, which never does."""
    reader, writer = socket.socketpair()
    reader.setblocking(True)
    writer.setblocking(False)
    if writer.family in (socket.AF_INET, socket.AF_INET6):
        # On Windows the pair is a TCP connection, where a byte would wait until the previous one is acknowledged.
        writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return reader, writer
