"""HTTP's connections. Whoever asks is answered at once, however many others say nothing, or do not read.

One port takes both plain HTTP and TLS, told apart by the first byte: probes stay as they are when a certificate comes,
and who forgets the `s` of `https` is told so. A connection has its limits from the first moment, not from the end of
a handshake.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from rewind_node.keys.certificates import Certificate

CONNECTIONS_MAX = 64  # monitors and a few browsers, and as many that have not begun; beyond it the stalest is closed
KEEP_ALIVE_S = 5  # from an answer to the next question
QUESTION_S = 5  # from the connection to its first byte and through a handshake, and from there to the first question
ANSWER_S = 30  # from a question to its answer, and from there until it has been read
ACCEPT_RETRY_S = 0.1  # where the system has no descriptor or no memory for a connection
TLS_HANDSHAKE = b"\x16"  # no method of HTTP begins so


class Connection(H11Protocol):
    """One connection that has begun to speak."""

    answered_s = 0.0  # when it was answered last, or began
    _timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as in uvicorn
        """Take its place among the connections, from another if need be."""
        super().connection_made(transport)
        self._end_after(QUESTION_S)
        if len(self.connections) > CONNECTIONS_MAX:
            oldest = min(self.connections, key=lambda each: getattr(each, "answered_s", 0.0))
            self.connections.discard(oldest)
            oldest.transport.abort()

    def handle_events(self) -> None:
        """Give a whole question the time that its answer may take."""
        before = self.cycle
        super().handle_events()
        if self.cycle is not before:
            self._end_after(ANSWER_S)

    def on_response_complete(self) -> None:
        """Give it time to read the answer and to ask again."""
        self._end_after(ANSWER_S)
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget it."""
        if self._timer is not None:
            self._timer.cancel()
        super().connection_lost(exc)

    def _end_after(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.answered_s = self.loop.time()
        self._timer = self.loop.call_later(seconds, self.transport.abort)


class Server(uvicorn.Server):
    """Uvicorn with connections that are accepted here, and without its signal handlers: the parent says when to end."""

    def __init__(self, application: ASGIApp, certificate: Certificate | None = None) -> None:
        config = uvicorn.Config(
            application,
            lifespan="off",
            ws="none",
            log_config=None,
            access_log=False,
            server_header=False,
            proxy_headers=False,  # whether TLS is spoken, and with whom, is not for a header to say
            http=Connection,
            timeout_keep_alive=KEEP_ALIVE_S,
        )
        super().__init__(config)
        self._certificate = certificate
        self._newcomers: dict[socket.socket, asyncio.Task[None]] = {}  # the oldest first

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Capture none."""
        yield

    async def main_loop(self) -> None:
        """Update the header `Date` once a second. Uvicorn's own loop wakes ten times as often, to look for signals."""
        while not await self.on_tick(0):  # noqa: ASYNC110 - a timer, not a wait for a condition
            await asyncio.sleep(1.0)

    async def serve_at(self, listening: socket.socket) -> None:
        """Serve until the task is cancelled."""
        listening.setblocking(False)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.serve(sockets=[]))
            while True:
                try:
                    accepted, _ = await asyncio.get_running_loop().sock_accept(listening)
                except OSError:
                    await asyncio.sleep(ACCEPT_RETRY_S)
                    continue
                if len(self._newcomers) >= CONNECTIONS_MAX:
                    self._newcomers.pop(next(iter(self._newcomers))).cancel()
                self._newcomers[accepted] = tasks.create_task(self._greet(accepted))
                await asyncio.sleep(0)  # it gets on before a crowd behind it takes its place

    async def _greet(self, accepted: socket.socket) -> None:
        try:
            with suppress(OSError), ExitStack() as closing:  # it went, was too slow, or does not trust the certificate
                closing.enter_context(accepted)
                async with asyncio.timeout(QUESTION_S):
                    is_tls = await _first_byte(accepted) == TLS_HANDSHAKE
                    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    closing.pop_all()  # from here on it is the transport's
                    await asyncio.get_running_loop().connect_accepted_socket(
                        lambda: Connection(self.config, self.server_state, {}),
                        accepted,
                        ssl=self._certificate.current() if is_tls and self._certificate else None,
                    )
        finally:
            self._newcomers.pop(accepted, None)


async def _first_byte(accepted: socket.socket) -> bytes:
    """Return the first byte that a connection brings, and leave it there."""
    loop, arrived = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(accepted, arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(accepted)
    return accepted.recv(1, socket.MSG_PEEK)
