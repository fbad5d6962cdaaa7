"""Random sequences of valid HTTP requests, which are sent pipelined and in random pieces, to compare two gateways.

Their answers do not depend on which gateway gets them first: reads go to a context that nobody writes to, and a
repeated append gets its first result.
"""

import gzip
import json
import re
import socket
import time
from contextlib import suppress
from itertools import pairwise
from random import Random
from uuid import UUID, uuid4

import rewind
from gateways.running import Caller

JAVA_UPGRADE = [("Connection", "Upgrade, HTTP2-Settings"), ("Upgrade", "h2c"), ("HTTP2-Settings", "AAEAAEAAAAIAAAAB")]
HARMLESS_HEADERS = [
    [("Accept", "*/*"), ("User-Agent", "a b")],
    [("X-Name", "Zoë")],
    [("Connection", "keep-alive")],
    [("Connection", "upgrade"), ("Upgrade", "websocket")],
    JAVA_UPGRADE,
]
# A body may look like the end of a head, like a last chunk, or like a request.
SPACES = ["", " ", "\n", "\r\n\r\n"]
TEXTS = ["", "ü😀", "\r\n0\r\n\r\n", "GET /livez HTTP/1.1\r\n\r\n", "upgrade: h2c", "x" * 3000]
READS = [
    "/livez",
    "/v1/version?context={read}&stream=s1",
    "/v1/read?context={read}&stream=s2&limit=3",
    "/v1/%72ead?context={read}&stream=%73%32&reverse=true",
    "/v1/read-all?context={read}&limit=7",
    "/v1/read-all?context={read}",
    "/v1/read?context={read}&stream=a+b;c/?:@",
    "/v1/marks?",
    "/v1/read?unknown=1",
    "/v1/append",
    "//other/../x",
]
UNUSUAL_SHARE = 0.01  # The rest of a connection is then left to h11.


class RandomRequests:
    """The generator of a cluster's requests. `sent` has the data of each append, by its stream."""

    def __init__(self, servers: str) -> None:
        self.sent: dict[str, object] = {}
        self._servers = servers
        self._read, self._written = (f"{name}-{uuid4().hex[:8]}" for name in ("read", "written"))
        self._random = Random()
        with rewind.connect(servers, timeout=60) as store:
            store.create_context(self._written)
            with store.with_context(store.create_context(self._read).name) as read:
                for number in range(4):  # A page of all these is several pieces.
                    read.append(f"s{number}", [rewind.NewEvent("T", b'"%b"' % (b"x" * 2000))] * 10)

    def stored(self) -> dict[str, object]:
        """Return what `sent` must be."""
        with rewind.connect(self._servers, context=self._written, timeout=60) as store:
            return {event.stream: json.loads(event.data) for event in store.read_all()}

    def pieces(self, seed: int) -> list[bytes]:
        """Return the bytes of one connection, whose last request closes it."""
        random = self._random = Random(seed)
        kinds = random.choices((self._append, self._bodiless, self._refused), (3, 3, 1), k=random.randint(0, 7))
        requests = [kind("HTTP/1.1", random.choice(HARMLESS_HEADERS)) for kind in kinds]
        ending = ("HTTP/1.0", []) if random.random() < 0.2 else ("HTTP/1.1", [("Connection", "close")])
        data = b"".join([*requests, random.choice((self._append, self._bodiless))(*ending)])
        line_ends = [found.start() + random.randint(0, 2) for found in re.finditer(b"\r\n", data)]
        places = random.choice((range(len(data)), line_ends))
        cuts = random.sample(places, min(len(places), random.choice((0, 2, 12))))
        return [data[start:stop] for start, stop in pairwise([0, *sorted(cuts), len(data)]) if start < stop]

    def _bodiless(self, version: str, headers: list) -> bytes:
        method = self._random.choice(("GET", "GET", "HEAD"))
        return self._head(method, self._random.choice(READS).format(read=self._read), version, headers)

    def _append(self, version: str, headers: list) -> bytes:
        random = self._random
        stream, data = f"{random.getrandbits(64):x}", random.choice(TEXTS)
        self.sent[stream] = data
        event = {"id": str(UUID(int=random.getrandbits(128))), "type": "T", "data": data}
        fields = {"stream": stream, "expected": 0, "events": [event]}
        body = (json.dumps(fields, ensure_ascii=False) + random.choice(SPACES)).encode()
        headers = [*headers, ("Content-Type", "application/json")]
        if random.random() < 0.2:
            body, headers = gzip.compress(body, mtime=0), [*headers, ("Content-Encoding", "gzip")]
        if random.random() < 0.2:
            headers.append(("Expect", "100-continue"))
        return self._with_body("POST", f"/v1/append?context={self._written}", version, headers, body)

    def _refused(self, version: str, headers: list) -> bytes:
        """Return a request whose body the gateway skips."""
        method, path = self._random.choice((("POST", "/v1/append"), ("POST", "/other"), ("GET", "/livez")))
        method = self._unless_unusual(method, self._random.choice(("PUT", "OPTIONS", "BREW")))
        return self._with_body(method, path, version, headers, self._random.choice(TEXTS).encode())

    def _with_body(self, method: str, target: str, version: str, headers: list, body: bytes) -> bytes:
        random = self._random
        if version == "HTTP/1.0" or random.random() < 0.6:
            length = random.choice(("", "00")) + str(len(body))
            return self._head(method, target, version, [*headers, ("Content-Length", length)]) + body
        cuts = sorted({0, len(body), *(random.randint(0, len(body)) for _ in range(3))})
        size_line = random.choice((b"%x\r\n", b"0%X\r\n", b"%x;name=value\r\n", b'%x;a="b c"\r\n'))
        chunks = b"".join(size_line % (stop - start) + body[start:stop] + b"\r\n" for start, stop in pairwise(cuts))
        trailer = random.choice((b"", b"X-Sum: 1\r\n", b"Content-Encoding: br\r\nX-Sum: 1\r\n"))
        framing = ("Transfer-Encoding", self._unless_unusual("chunked", "Chunked"))
        return self._head(method, target, version, [*headers, framing]) + chunks + b"0\r\n%b\r\n" % trailer

    def _head(self, method: str, target: str, version: str, headers: list) -> bytes:
        random = self._random
        host = random.choice(("localhost", "127.0.0.1:7073", "[::1]"))
        unusual = random.choice(
            ([("Via", "a"), ("Via", "b")], [("X-Long", "x" * 9000)], [("X-Folded", "a\r\n b")], [("X-Empty", "")])
        )
        headers = [("Host", host), *headers, *self._unless_unusual([], unusual)]
        random.shuffle(headers)
        case = random.choice((str, str.lower, str.upper))
        before = self._unless_unusual(random.choice(("", " ", "  ")), "\t")
        after = self._unless_unusual("", random.choice((" ", "\t")))
        lines = [f"{case(name)}:{before}{value}{after}" for name, value in headers]
        target = self._unless_unusual(target, f"http://{host}{target}")
        return self._unless_unusual("\r\n", "\n").join([f"{method} {target} {version}", *lines, "", ""]).encode()

    def _unless_unusual(self, usual, unusual):
        return unusual if self._random.random() < UNUSUAL_SHARE else usual


def read_to_end(connection: socket.socket) -> bytes:
    """Return all that comes until the connection is closed."""
    received = b""
    with suppress(ConnectionResetError):
        while chunk := connection.recv(1 << 16):
            received += chunk
    return received


def answers(caller: Caller, pieces: list[bytes]) -> bytes:
    """Return all responses to the bytes of a connection, without what may differ: dates, and the case of one header."""
    with caller.connect() as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for piece in pieces:
            connection.sendall(piece)
            time.sleep(0.001)  # Most pieces then arrive alone. Nothing depends on that.
        received = read_to_end(connection)
    return re.sub(rb"date: .*\r\n", b"", received).replace(b"\r\nConnection: close", b"\r\nconnection: close")


def assert_same_answers(servers: str, first: Caller, second: Caller, seeds: range) -> None:
    """Compare two gateways of a cluster. The first one's appends are stored."""
    requests = RandomRequests(servers)
    for seed in seeds:
        pieces = requests.pieces(seed)
        assert answers(first, pieces) == answers(second, pieces), f"seed {seed}: {pieces}"
    assert requests.stored() == requests.sent
