"""A node's HTTP API in the test's process: snapshots, direct ASGI requests, and a server in the test's loop."""

import asyncio
import json
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, Self

from rewind_cluster.access.tls import Certificate
from rewind_node.admin.connections import Server
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.lookups import LOOKUP_CODEC, FindContexts, Found, LogLine, NotFound
from rewind_node.admin.routes import Application, State
from rewind_node.base.metrics import Metrics
from rewind_node.config.options import HttpOptions

WAIT_MAX_S = 30.0
LIVEZ = b"GET /livez HTTP/1.1\r\nHost: n1\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\n"
CONTEXTS = ("default", "orders", "orders-eu", "salaries")


def snapshot(*, reasons: tuple[str, ...] = (), tokens: Any = (), **status: object) -> dict[str, Any]:
    return {
        "ready": not reasons,
        "reasons": list(reasons),
        "vanished": [],
        "status": {"cluster_id": "c1", "nodes": [], "partitions": [], **status},
        "metrics": Metrics().snapshot(),
        "tokens": tokens,
        "tokens_behind": "",
        "appended": {},
    }


def application(state: State, overhear: Callable[[Any], None] = lambda _: None, **options: Any) -> Application:
    """Return the application, backed by a fake node that has `CONTEXTS` and answers other lookups with 404."""

    def send(packed: bytes) -> None:
        overhear(lookup := LOOKUP_CODEC.decode(packed))
        if isinstance(lookup, FindContexts) and lookup.name is None:
            node.take(LOOKUP_CODEC.encode(Found(lookup.request, [[name, 1, 1] for name in CONTEXTS])))
        elif not isinstance(lookup, LogLine):
            node.take(LOOKUP_CODEC.encode(NotFound(lookup.request, 404, "nothing")))

    node = LookupClient(send, lambda: 0.0)
    return Application(state, node, HttpOptions(**options), os.getpid())


class Answer(NamedTuple):
    status: int
    text: str
    headers: dict[str, str]

    @property
    def json(self) -> Any:
        return json.loads(self.text)


async def request(app: Application, target: str, method: str = "GET", scheme: str = "http", **headers: str) -> Answer:
    sent: list[Any] = []

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message: Any) -> None:
        sent.append(message)

    path, _, query = target.partition("?")
    raw = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "method": method, "scheme": scheme, "path": path, "query_string": query.encode()}
    await app({**scope, "headers": raw, "client": ("192.0.2.7", 1)}, receive, send)
    text = b"".join(message.get("body", b"") for message in sent[1:]).decode()
    return Answer(sent[0]["status"], text, {name.decode(): value.decode() for name, value in sent[0]["headers"]})


class Http:
    """An HTTP server in this process, and connections to it."""

    def __init__(self, app: Application, certificate: Certificate | None = None) -> None:
        self._server = Server(app, certificate)
        self._listening = socket.create_server(("127.0.0.1", 0))
        self._connections: list[asyncio.StreamWriter] = []

    async def __aenter__(self) -> Self:
        self._serving = asyncio.create_task(self._server.serve_at(self._listening))
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in (*self._connections, *self._server.server_state.connections):
            connection.transport.abort()
        self._serving.cancel()
        with self._listening, suppress(asyncio.CancelledError):
            await self._serving

    async def connect(self, tls: ssl.SSLContext | None = None) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self._listening.getsockname(), ssl=tls)
        self._connections.append(writer)
        return reader, writer

    async def ask(self, question: bytes = LIVEZ, tls: ssl.SSLContext | None = None) -> bytes:
        """Return the first line of the answer."""
        reader, writer = await self.connect(tls)
        writer.write(question)
        return await asyncio.wait_for(reader.readline(), WAIT_MAX_S)

    @property
    def open_count(self) -> int:
        return len(self._server.server_state.connections)


async def until_closed(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionResetError):
        assert await asyncio.wait_for(reader.read(), WAIT_MAX_S) == b""
