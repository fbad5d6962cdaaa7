"""An HTTP connection: uvicorn's, with time limits in both directions and problem documents for malformed requests.

It uses the parser h11 even where httptools is installed. With httptools, uvicorn drops the body of a request that
offers an upgrade to HTTP/2, as those of Java's `HttpClient` do.
"""

import asyncio
import re
import socket
import struct
import sys
from contextlib import suppress
from enum import Enum, auto
from http import HTTPStatus

import h11
import uvicorn
from starlette.types import Scope
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.server import ServerState

from rewind.gateway.limits import KIB, Limits
from rewind.gateway.problems import MEDIA_TYPE, ProblemError

LINGER_S = 5.0  # Closing while the caller still sends would reset the connection before it has read the refusal.
UNSENT_BYTES_MAX = 64 * KIB  # Without this limit the kernel would keep megabytes for a caller that does not read.
RESET_ON_CLOSE = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)  # a value of `SO_LINGER`
ABSOLUTE_TARGET = re.compile(rb"https?://([^/?#@]+)(/.*)", re.IGNORECASE)


class _Phase(Enum):
    """The phase of a connection, which decides its timeout. `REFUSED` follows a malformed request, and is final."""

    RECEIVING = auto()
    ANSWERING = auto()
    IDLE = auto()
    REFUSED = auto()


class _Parser(h11.Connection):
    """The HTTP parser, with a limit on the number of headers. It converts an absolute URL (RFC 9112, 3.2.2)."""

    def __init__(self, limits: Limits) -> None:
        super().__init__(h11.SERVER, limits.head_bytes)
        self._headers_max = limits.headers

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        event = super().next_event()
        if type(event) is h11.Request and len(event.headers) > self._headers_max:
            raise h11.RemoteProtocolError("too many headers")
        if type(event) is h11.Request and (url := ABSOLUTE_TARGET.fullmatch(event.target)):
            headers = [(b"host", url[1]), *(each for each in event.headers if each[0] != b"host")]
            return h11.Request(method=event.method, target=url[2], headers=headers, http_version=event.http_version)
        return event


class Connection(H11Protocol):
    """One HTTP client's connection. asyncio and uvicorn call the methods that override `H11Protocol`'s.

    From the base class come `conn`, the parser, and `cycle`, the current request with its response. In the parser,
    `their_state` is the progress of the request, and `our_state` that of the response.
    """

    def __init__(self, config: uvicorn.Config, state: ServerState, limits: Limits) -> None:
        super().__init__(config, state, {"connection": self})
        self.conn = _Parser(limits)
        self._limits = limits
        self._phase: _Phase | None = None
        self._phase_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None
        self.phase_began_s = 0.0
        self.is_subscription = False

    @property
    def is_busy(self) -> bool:
        """Whether the application is working on a request."""
        return self.cycle is not None and not self.cycle.response_complete  # type: ignore[redundant-expr]

    @property
    def is_receiving_body(self) -> bool:
        """Whether the rest of a request's body is still to come."""
        return self.conn.their_state is h11.SEND_BODY

    @property
    def is_dispensable(self) -> bool:
        """Whether it waits for a request, or only discards the body of one that was refused."""
        return not self.is_busy or (self.cycle.response_started and self.is_receiving_body)

    @property
    def has_unsent_bytes(self) -> bool:
        """Whether the kernel has yet to take something that was written."""
        return self._tcp.get_write_buffer_size() > 0

    async def drain(self) -> bool:
        """Wait until the kernel has taken all that was written, and return whether the connection is still open."""
        if self.flow.write_paused:
            await self.flow.drain()
        if self.transport.is_closing():
            self.cycle.disconnected = True  # Uvicorn would learn of it only in the loop's next iteration.
        return not self.cycle.disconnected

    def break_off(self) -> None:
        """Close after what was written, without completing the response."""
        if self.scope["http_version"] == "1.0":  # nginx speaks this by default.
            self.reset()
        elif not self.cycle.disconnected:
            self.cycle.disconnected = True
            self.transport.close()

    def reset(self) -> None:
        """Close at once. A response in progress ends with a TCP reset, because in HTTP/1.0 a close completes it."""
        if self.is_busy:
            self.cycle.disconnected = True
            self._set_option(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        self._tcp.abort()

    def _set_option(self, level: int, option: int, value: int | bytes) -> None:
        with suppress(OSError):  # The socket is closed already, or the system lacks the option.
            self._tcp.get_extra_info("socket").setsockopt(level, option, value)

    @property
    def _pipelined_bytes(self) -> int:
        return len(self.conn.trailing_data[0])

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # as in uvicorn
        """Start the timeout for the first request."""
        super().connection_made(transport)
        # A TLS transport that was closed cannot be aborted or asked for its buffer, although its socket may live on.
        tls = getattr(transport, "_ssl_protocol", None)
        self._tcp: asyncio.Transport = getattr(tls, "_transport", transport)
        transport.set_write_buffer_limits(high=1, low=0)
        if option := getattr(socket, "TCP_NOTSENT_LOWAT", None):
            self._set_option(socket.IPPROTO_TCP, option, UNSENT_BYTES_MAX)
        self._enter(_Phase.RECEIVING, self._limits.request_s)

    def data_received(self, data: bytes) -> None:
        """Parse the bytes, unless the request was refused as malformed."""
        if self._phase is _Phase.REFUSED:
            return
        if self.is_busy and self.conn.their_state is h11.DONE and self._pipelined_bytes > self._limits.head_bytes:
            # Uvicorn would buffer pipelined requests without limit. So drop them, and close after this response.
            self.cycle.keep_alive = False
            return
        super().data_received(data)
        self._update_phase()

    def on_response_complete(self) -> None:
        """Start the timeout for the next request."""
        self.is_subscription = False
        super().on_response_complete()
        self._update_phase()

    def _update_phase(self) -> None:
        theirs = self.conn.their_state
        if theirs is h11.SEND_BODY or (theirs is h11.IDLE and self._pipelined_bytes):
            self._enter(_Phase.RECEIVING, self._limits.request_s)
        elif self.is_busy:
            self._enter(_Phase.ANSWERING, None)  # The timeout of the calls to the cluster bounds this phase.
        else:
            self._enter(_Phase.IDLE, self._limits.keep_alive_s)

    def _enter(self, phase: _Phase, limit_s: float | None) -> None:
        """Begin a phase and its timeout. A running phase keeps its timer, so that trickling bytes cannot extend it."""
        if self._phase not in (phase, _Phase.REFUSED):
            self._phase, self.phase_began_s = phase, self.loop.time()
            self._phase_timer = self._abort_after(limit_s, self._phase_timer)

    def _abort_after(self, seconds: float | None, previous: asyncio.TimerHandle | None) -> asyncio.TimerHandle | None:
        """Cancel the `previous` timer, and return a new one that aborts the connection, unless `seconds` is None."""
        if previous is not None:
            previous.cancel()
        return None if seconds is None else self.loop.call_later(seconds, self.reset)

    def pause_writing(self) -> None:
        """Start the timeout within which the caller must read what is buffered."""
        super().pause_writing()
        limit_s = self._limits.stalled_subscriber_s if self.is_subscription else self._limits.request_s
        self._stall_timer = self._abort_after(limit_s, self._stall_timer)

    def resume_writing(self) -> None:
        """Cancel the timeout that `pause_writing` has started."""
        super().resume_writing()
        self._stall_timer = self._abort_after(None, self._stall_timer)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timers."""
        self._abort_after(None, self._phase_timer)
        self._abort_after(None, self._stall_timer)
        super().connection_lost(exc)

    def send_400_response(self, msg: str) -> None:  # noqa: ARG002 - uvicorn's text names no cause.
        """Refuse a request that is not HTTP, with a problem document."""
        if self.conn.our_state not in (h11.IDLE, h11.SEND_RESPONSE):  # Another response has begun.
            self.transport.close()
            return
        if self.is_busy:
            self.cycle.disconnected = True
        detail = (
            f"the request is not valid HTTP/1.1, or its URL and headers are over {self._limits.head_bytes // KIB} KiB, "
            f"or it has over {self._limits.headers} headers; "
            "percent-encode the query, and use https:// only if the gateway has a certificate"
        )
        body = ProblemError(HTTPStatus.BAD_REQUEST, "InvalidArgument", detail).document
        head = f"content-type: {MEDIA_TYPE}\r\ncontent-length: {len(body)}\r\nconnection: close\r\n"
        self.transport.write(b"HTTP/1.1 400 Bad Request\r\n%b\r\n%b" % (head.encode(), body))
        self._enter(_Phase.REFUSED, LINGER_S)

    def shutdown(self) -> None:
        """Close after the response in progress."""
        if not self.is_dispensable:
            super().shutdown()
        elif not self.transport.is_closing():
            self.transport.close()


def connection_of(scope: Scope) -> Connection:
    """Return the connection of a request."""
    connection: Connection = scope["state"]["connection"]
    return connection
