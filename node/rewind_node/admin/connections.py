"""HTTP connection handling. Idle or slow connections, however many, never delay another client's request.

One port serves both plain HTTP and TLS, distinguished by the first byte. Probes therefore keep working when a
certificate is added, and a client that forgets the `s` of `https` gets a clear error. Limits and timeouts apply from
the moment of accepting, not from the end of the handshake.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import override

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from rewind_cluster.access.tls import Certificate
from rewind_cluster.util.async_sockets import accept, wait_readable

# This limits the active connections, and separately those that have sent nothing yet. Beyond it, the one that has been
# idle longest is closed.
CONNECTIONS_MAX = 64
KEEP_ALIVE_S = 5  # The time allowed from a response to the next request.
REQUEST_TIMEOUT_S = 5  # The time allowed for the first byte and the handshake, and again for the first request.
RESPONSE_TIMEOUT_S = 30  # The time allowed for producing a response, and again for the client to read it.
ACCEPT_RETRY_S = 0.1  # The pause after `accept` fails for lack of file descriptors or memory.
TLS_HANDSHAKE = b"\x16"  # TLS begins with this byte, and no HTTP method does.


class Connection(H11Protocol):
    """An HTTP connection that has sent its first byte."""

    last_active_s = 0.0  # The time of the last request or response, or of the connection's start.
    _timer: asyncio.TimerHandle | None = None

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as in uvicorn
        """Register the connection, and evict the stalest one if there are too many."""
        super().connection_made(transport)
        self._abort_after(REQUEST_TIMEOUT_S)
        if len(self.connections) > CONNECTIONS_MAX:
            stalest = min(self.connections, key=lambda each: getattr(each, "last_active_s", 0.0))
            self.connections.discard(stalest)
            stalest.transport.abort()

    @override
    def handle_events(self) -> None:
        """Start the response timeout when a new request has arrived, for which uvicorn creates a new `cycle`."""
        before = self.cycle
        super().handle_events()
        if self.cycle is not before:
            self._abort_after(RESPONSE_TIMEOUT_S)

    @override
    def on_response_complete(self) -> None:
        """Restart the timeout, for the client to read the response and send its next request."""
        self._abort_after(RESPONSE_TIMEOUT_S)
        super().on_response_complete()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout."""
        if self._timer is not None:
            self._timer.cancel()
        super().connection_lost(exc)

    def _abort_after(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.last_active_s = self.loop.time()
        self._timer = self.loop.call_later(seconds, self.transport.abort)


class Server(uvicorn.Server):
    """Uvicorn with its own accept loop, and without signal handlers because the parent decides when it exits."""

    def __init__(self, application: ASGIApp, certificate: Certificate | None = None) -> None:
        config = uvicorn.Config(
            application,
            lifespan="off",
            ws="none",
            log_config=None,
            access_log=False,
            workers=1,  # Otherwise uvicorn parses `WEB_CONCURRENCY`, which is meant for another program.
            server_header=False,
            proxy_headers=False,  # A header must not override the scheme or the client's address.
            http=Connection,
            timeout_keep_alive=KEEP_ALIVE_S,
        )
        super().__init__(config)
        self._certificate = certificate
        # Connections that are not set up yet, the oldest first.
        self._pending: dict[socket.socket, asyncio.Task[None]] = {}

    @contextmanager
    @override
    def capture_signals(self) -> Iterator[None]:
        """Install no signal handlers."""
        yield

    @override
    async def main_loop(self) -> None:
        """Update the header `Date` once a second. Uvicorn's own loop wakes ten times as often, to look for signals."""
        while not await self.on_tick(0):  # noqa: ASYNC110 - a timer, not a wait for a condition
            await asyncio.sleep(1.0)

    async def serve_at(self, listening: socket.socket) -> None:
        """Serve until the task is cancelled."""
        listening.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            # Uvicorn gets no socket, so it only initializes itself and runs `main_loop`.
            tasks.create_task(self.serve(sockets=[]))
            while True:
                try:
                    accepted = await accept(listening)
                except OSError:
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if len(self._pending) >= CONNECTIONS_MAX:
                    self._pending.pop(next(iter(self._pending))).cancel()
                self._pending[accepted] = tasks.create_task(self._set_up(accepted))
                await asyncio.sleep(0)  # Let this connection proceed before a flood of later ones evicts it.

    async def _set_up(self, accepted: socket.socket) -> None:
        try:
            # `OSError` means that the client has closed, timed out, or rejected the certificate.
            with suppress(OSError), ExitStack() as closing:
                closing.enter_context(accepted)
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    await wait_readable(accepted)
                    is_tls = accepted.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE
                    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    closing.pop_all()  # The transport owns the socket from here on.
                    await asyncio.get_running_loop().connect_accepted_socket(
                        lambda: Connection(self.config, self.server_state, {}),
                        accepted,
                        ssl=self._certificate.current() if is_tls and self._certificate else None,
                    )
        finally:
            self._pending.pop(accepted, None)
