"""An S3 server in a thread, for the answers that the real server of the tests cannot be made to give."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qsl, unquote, urlsplit

Answer = tuple[int, bytes, dict[str, str]]
PAGE_FILES = 2
URL, PATH, DATA = "s3://bucket/p", "a/1/x", b"0123456789"  # The fixture `server` has this file.


def refusal(status: int, code: str, message: str = "Refused.") -> Answer:
    """Return an error as S3 sends it."""
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode(), {}


class Request(BaseHTTPRequestHandler):
    """One request, with its `key`, `query` and `body`. Its connection is closed after the answer."""

    server: FakeS3

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        self.key = unquote(url.path[1:]).partition("/")[2]
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append(self)
        status, body, headers = self.server.override(self) or self.server.answer(self)
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_PUT = do_DELETE = do_HEAD = do_POST = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


class FakeS3(ThreadingHTTPServer):
    """One bucket without versions or bulk deletion. `override` may return another answer to a request."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.override: Callable[[Request], Answer | None] = lambda _: None

    def answer(self, request: Request) -> Answer:
        """Carry out a request."""
        if request.command == "PUT":
            self.objects[request.key] = request.body
            return 200, b"", {}
        if request.command == "DELETE":
            self.objects.pop(request.key, None)
            return 204, b"", {}
        if request.command == "POST":
            return refusal(501, "NotImplemented")
        if not request.key:
            return 200, self._page(request.query).encode(), {}
        if (data := self.objects.get(request.key)) is None:
            return refusal(404, "NoSuchKey")
        first, last = map(int, request.headers["Range"].removeprefix("bytes=").split("-"))
        part = data[first : last + 1]
        return 206, part, {"Content-Range": f"bytes {first}-{first + len(part) - 1}/{len(data)}"}

    def _page(self, query: dict[str, str]) -> str:
        after = query.get("continuation-token") or query.get("start-after", "")
        keys = [key for key in sorted(self.objects) if key.startswith(query.get("prefix", "")) and key > after]
        rows = [f"<Contents><Key>{k}</Key><Size>{len(self.objects[k])}</Size></Contents>" for k in keys[:PAGE_FILES]]
        if len(keys) > PAGE_FILES:
            rows += ["<IsTruncated>true</IsTruncated>"]
            rows += [f"<NextContinuationToken>{keys[PAGE_FILES - 1]}</NextContinuationToken>"]
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"


@contextmanager
def running_fake_s3(tls: ssl.SSLContext | None = None) -> Iterator[FakeS3]:
    """Yield a server on a free port of the loopback address."""
    with FakeS3(tls) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
