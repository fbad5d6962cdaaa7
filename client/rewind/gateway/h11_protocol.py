"""uvicorn's protocol for the parser h11, in pure Python. It takes any request, and decides which heads are valid."""

import re
from collections.abc import Callable
from typing import Any, override

import h11
import uvicorn
from uvicorn.protocols.http import h11_impl
from uvicorn.server import ServerState

from rewind.gateway.limits import Limits

ABSOLUTE_TARGET = re.compile(rb"https?://([^/?#@]+)(/.*)", re.IGNORECASE)
FRAMING_HEADERS = frozenset((b"content-length", b"transfer-encoding"))


class _Parser(h11.Connection):
    """The HTTP parser, with the limits of a head. It converts an absolute URL (RFC 9112, 3.2.2)."""

    def __init__(self, limits: Limits) -> None:
        super().__init__(h11.SERVER, limits.head_bytes)
        self._limits = limits

    def next_event(self) -> h11.Event | type[h11.NEED_DATA | h11.PAUSED]:
        event = super().next_event()
        if type(event) is not h11.Request:
            return event
        # h11 checks the size only of a head that arrives in pieces.
        head_bytes = len(event.target) + sum(len(name) + len(value) for name, value in event.headers)
        if head_bytes > self._limits.head_bytes or len(event.headers) > self._limits.headers:
            raise h11.RemoteProtocolError("the head is too large")
        # A proxy might go by the other header, and take a part of the body for a request (RFC 9112, 6.3).
        if FRAMING_HEADERS.issubset(name for name, _ in event.headers):
            raise h11.RemoteProtocolError("the body has both a length and chunks")
        if url := ABSOLUTE_TARGET.fullmatch(event.target):
            headers = [(b"host", url[1]), *(each for each in event.headers if each[0] != b"host")]
            return h11.Request(method=event.method, target=url[2], headers=headers, http_version=event.http_version)
        return event


class H11Protocol(h11_impl.H11Protocol):
    """The requests and responses of one connection.

    From the base class come `conn`, the parser, and `cycle`, the current request with its response. In the parser,
    `their_state` is the progress of the request, and `our_state` that of the response.
    `on_malformed` is told whether the response to the malformed request has begun.
    """

    def __init__(
        self,
        config: uvicorn.Config,
        state: ServerState,
        scope_state: dict[str, Any],
        limits: Limits,
        *,
        on_response: Callable[[], None],
        on_malformed: Callable[[bool], None],
    ) -> None:
        super().__init__(config, state, scope_state)
        self.conn = _Parser(limits)
        self._on_response = on_response
        self._on_malformed = on_malformed

    @property
    def is_receiving_body(self) -> bool:
        """Whether the rest of a request's body is still to come."""
        return self.conn.their_state is h11.SEND_BODY

    @property
    def unparsed_bytes(self) -> int:
        """The size of what was received of an incomplete head, or of pipelined requests."""
        return len(self.conn.trailing_data[0])

    @override
    def data_received(self, data: bytes) -> None:
        """Ignore what follows a request that closes the connection. A 400 for it would replace that one's answer."""
        if self.conn.their_state is not h11.MUST_CLOSE:
            super().data_received(data)

    @override
    def on_response_complete(self) -> None:
        """Go on with the next request."""
        super().on_response_complete()
        self._on_response()

    @override
    def send_400_response(self, msg: str) -> None:
        """Leave the refusal of a malformed request to the connection."""
        self._on_malformed(self.conn.our_state not in (h11.IDLE, h11.SEND_RESPONSE))
