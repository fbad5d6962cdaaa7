"""The HTTP process's end of its channel to the node. It sends `lookups` and log lines, and awaits replies."""

import asyncio
import itertools
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from starlette.exceptions import HTTPException

from rewind_cluster.errors import ProtocolError
from rewind_cluster.wire import convert
from rewind_node.admin.lookups import LOOKUP_CODEC, RESULT_TYPES, Found, LogLine, NotFound, StatusWanted

IN_FLIGHT_MAX = 32  # Further lookups wait in this process, where they cost the node nothing.
TIMEOUT_S = 10.0  # enough for the last lookup in the queue of a node under full load
LOG_INTERVAL_S = 60.0  # An identical line is logged at most once per interval.
LOG_LINES_MAX = 100  # Lines per message text and interval are limited, because unauthenticated clients can cause them.
NO_REPLY = "the node that has these events does not answer: try again, or see which nodes are down"


class LookupClient:
    """A client for lookups. `send` sends a packed message to the node; `now` is a monotonic clock in seconds."""

    def __init__(self, send: Callable[[bytes], None], now: Callable[[], float] = time.monotonic) -> None:
        self._send = send
        self._now = now
        # The start is random, because replies to the previous process can still arrive.
        self._numbers = itertools.count(secrets.randbits(62))
        self._pending: dict[int, asyncio.Future[Found | NotFound]] = {}
        self._slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._logged: dict[str, dict[bytes, float]] = {}  # For each message text, when each of its lines was logged.

    async def ask(self, kind: type[Any], *fields: Any) -> Any:
        """Return the result of a lookup, or raise `HTTPException`."""
        async with self._slots:
            number = next(self._numbers)
            self._pending[number] = asyncio.get_running_loop().create_future()
            try:
                self._send(LOOKUP_CODEC.encode(kind(number, *fields)))
                async with asyncio.timeout(TIMEOUT_S):
                    answer = await self._pending[number]
            except TimeoutError:
                raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, NO_REPLY) from None
            finally:
                del self._pending[number]
        if isinstance(answer, NotFound):
            raise HTTPException(answer.status, answer.text)
        return convert(answer.result, RESULT_TYPES[kind])

    def take(self, packed: bytes) -> None:
        """Handle a reply, which can come from another node."""
        with suppress(ProtocolError):
            answer = LOOKUP_CODEC.decode(packed)
            future = self._pending.get(answer.request) if isinstance(answer, Found | NotFound) else None
            if future is not None and not future.done():
                future.set_result(answer)

    def request_status(self) -> None:
        """Ask the node to publish its status document."""
        self._send(LOOKUP_CODEC.encode(StatusWanted()))

    def log(self, text: str, *, is_warning: bool = False, **details: object) -> None:
        """Send a line to the node's log, unless it was logged recently."""
        line, now = LOOKUP_CODEC.encode(LogLine(is_warning, text, details)), self._now()
        recent = {each: at for each, at in self._logged.get(text, {}).items() if now - at < LOG_INTERVAL_S}
        if line not in recent and len(recent) < LOG_LINES_MAX:
            self._logged[text] = {**recent, line: now}
            self._send(line)
