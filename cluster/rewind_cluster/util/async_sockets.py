"""Waits for a socket that can be cancelled at any moment. They need an event loop with a selector."""

import asyncio
import socket


async def wait_readable(waited: socket.socket) -> None:
    """Wait until a socket has data or a connection, or its peer has closed it."""
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(waited, arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(waited)


async def accept(listening: socket.socket) -> socket.socket:
    """Return the next connection of a non-blocking socket, also non-blocking.

    The loop's own `sock_accept` logs a traceback and leaks the connection if that arrives just as it is cancelled.
    """
    while True:
        try:
            accepted, _ = listening.accept()
        except BlockingIOError:
            await wait_readable(listening)
        else:
            accepted.setblocking(False)
            return accepted
