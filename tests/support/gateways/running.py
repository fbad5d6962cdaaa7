"""Gateways for tests, in a thread or as a process, and a caller that checks each answer against `openapi.json`."""

import asyncio
import http.client
import json
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode, urlsplit
from uuid import uuid4

from jsonschema import Draft202012Validator

from rewind.gateway.limits import Limits
from rewind.gateway.server import Gateway
from rewind.urls import parse_target
from rewind_node.tools.local.parent_death import dying_with_this_process

WAIT_S = 90
DESCRIPTION = json.loads(files("rewind.gateway").joinpath("openapi.json").read_text("utf-8"))
JSON = {"Content-Type": "application/json"}


@cache
def _validator(reference: str) -> Draft202012Validator:
    """Return a validator that also refuses undescribed fields, so that the description cannot fall behind."""
    schemas = {
        name: {"additionalProperties": False} | each for name, each in DESCRIPTION["components"]["schemas"].items()
    }
    return Draft202012Validator({"$ref": reference, "components": {"schemas": schemas}})


def fitting(schema: str, document: Any) -> Any:
    """Return a document, which must fit the schema of this name."""
    _validator(f"#/components/schemas/{schema}").validate(document)
    return document


def new(data: Any = 1, **fields: Any) -> dict[str, Any]:
    """Return an event to append."""
    return {"id": str(uuid4()), "type": "T", "data": data, **fields}


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes
    json: Any

    @property
    def problem(self) -> tuple[int, str | None]:
        return self.status, self.json.get("code")


def answer_of(response: http.client.HTTPResponse, method: str = "", path: str = "") -> Answer:
    """Read a response, which must fit the description of its route."""
    body = response.read()
    document = json.loads(body)
    if response.status == 200:
        content = DESCRIPTION["paths"][path][method.lower()]["responses"]["200"]["content"]
        if reference := content[response.headers["content-type"]]["schema"].get("$ref"):
            _validator(reference).validate(document)
    else:
        assert response.headers["content-type"] == "application/problem+json"
        assert fitting("Problem", document)["status"] == response.status
    return Answer(response.status, response.headers, body, document)


class Subscription:
    """The messages of a response of `/v1/subscribe`."""

    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.response = response
        self.problem: Any = None

    def page(self) -> Any:
        """Return the next page, or None at the end. A problem is the end too, and is kept in `problem`."""
        fields = dict(line.rstrip(b"\n").split(b": ", 1) for line in iter(self._line, b"\n"))
        if fields.get(b"event") == b"problem":
            assert b"id" not in fields
            self.problem = fitting("Problem", json.loads(fields[b"data"]))
            return self.page()
        if not fields:
            return None
        page = fitting("SubscriptionPage", json.loads(fields[b"data"]))
        assert fields[b"id"].decode() == page.get("token", page["checkpoint"])
        return page

    def _line(self) -> bytes:
        with suppress(http.client.IncompleteRead):
            return self.response.readline() or b"\n"
        return b"\n"

    def events(self, count: int) -> list[Any]:
        """Return the events of the next pages, until there are so many."""
        events: list[Any] = []
        while len(events) < count:
            events += self.page()["events"]
        return events

    def wait_for_end(self) -> None:
        while self.page() is not None:
            pass


class Caller:
    """A caller of the gateway at `url`. Each request has its own connection."""

    def __init__(self, url: str, context: str = "", key: str = "", trust: ssl.SSLContext | None = None) -> None:
        self.url = url
        self.address = (urlsplit(url).hostname, urlsplit(url).port)
        self._query = {"context": context} if context else {}
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}
        self._trust = trust

    def send(self, method: str, path: str, body: Any = None, headers: Any = None, /, **query: Any):
        """Send a request, and return its connection."""
        if self._trust:
            connection = http.client.HTTPSConnection(*self.address, timeout=WAIT_S, context=self._trust)
        else:
            connection = http.client.HTTPConnection(*self.address, timeout=WAIT_S)
        words = {name: json.dumps(value) if isinstance(value, bool) else value for name, value in query.items()}
        text = urlencode(self._query | words, doseq=True)
        try:
            connection.request(method, f"{path}?{text}" if text else path, body, self._headers | (headers or {}))
        except OSError:
            connection.close()
            raise
        return connection

    def request(self, method: str, path: str, body: Any = None, headers: Any = None, /, **query: Any) -> Answer:
        with (
            closing(self.send(method, path, body, headers, **query)) as connection,
            connection.getresponse() as response,
        ):
            return answer_of(response, method, path)

    def get(self, path: str, /, **query: Any) -> Answer:
        return self.request("GET", path, **query)

    def post(self, path: str, body: Any, /, **query: Any) -> Answer:
        return self.request("POST", path, body if isinstance(body, bytes) else json.dumps(body).encode(), JSON, **query)

    def append(self, stream: str, *events: Any, **fields: Any) -> Answer:
        """Append events, by default one. Without `expected`, any version is accepted."""
        version = {} if "expected" in fields else {"any_version": True}
        return self.post("/v1/append", {"stream": stream, "events": events or [new()], **version, **fields})

    @contextmanager
    def subscribe(self, headers: Any = None, /, **query: Any) -> Iterator[Subscription]:
        connection = self.send("GET", "/v1/subscribe", None, headers, **query)
        with closing(connection), connection.getresponse() as response:
            assert response.status == 200, response.read()
            assert response.headers["content-type"] == "text/event-stream; charset=utf-8"
            yield Subscription(response)

    def subscribe_status(self, **query: Any) -> int:
        with closing(self.send("GET", "/v1/subscribe", **query)) as connection, connection.getresponse() as response:
            return 200 if response.status == 200 else answer_of(response).status

    def connect(self, *, stalling: bool = False) -> socket.socket:
        """Return a plain socket. `stalling` gives it a small buffer, which soon fills if it is not read."""
        connection = socket.socket()
        if stalling:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1024)  # The sender's buffer grows with this.
        connection.settimeout(WAIT_S)
        connection.connect(self.address)
        return connection

    def stall(self, path: str, **query: Any) -> socket.socket:
        """Return a connection whose response has begun, and is not read any further."""
        connection = self.connect(stalling=True)
        connection.sendall(f"GET {path}?{urlencode(self._query | query)} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        assert connection.recv(12) == b"HTTP/1.1 200"
        return connection


@contextmanager
def in_thread(
    servers: str, *, timeout: float = WAIT_S, credentials: Any = "", insecure: bool = False, **limits: Any
) -> Iterator[str]:
    """Run a gateway with other limits in this process, and yield its URL."""
    listening, started = socket.create_server(("127.0.0.1", 0)), threading.Event()
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # The kernel must not hide a stalled caller.
    url, stop = f"http://127.0.0.1:{listening.getsockname()[1]}", []

    async def serve() -> None:
        gateway = Gateway(parse_target(servers, None, timeout, credentials), Limits(**limits), None, insecure=insecure)
        loop = asyncio.get_running_loop()
        stop.append(lambda: loop.call_soon_threadsafe(gateway.stopping.set))
        started.set()
        await gateway.serve(listening)

    def run() -> None:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # as `run_gateway`, also on Windows
            runner.run(serve())

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    assert started.wait(WAIT_S)
    try:
        yield url
    finally:
        stop[0]()
        thread.join()


class Program:
    """The command `rewind` as a process, which is killed at the end of a `with` block."""

    def __init__(self, log_file: Path, *words: Any) -> None:
        self._log_file = log_file
        with log_file.open("ab") as log:
            command = dying_with_this_process([sys.executable, "-m", "rewind", *map(str, words)])
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)

    def url(self) -> str:
        """Wait for the line that a gateway prints once it listens."""
        line = self.process.stdout.readline().strip()
        assert line, self.log
        return line

    @property
    def log(self) -> str:
        return self._log_file.read_text("utf-8")

    def terminate(self) -> int:
        self.process.terminate()
        return self.process.wait(WAIT_S)

    def close(self) -> None:
        with self.process:
            self.process.kill()
