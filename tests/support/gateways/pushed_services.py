"""A service for `rewind group push` to post to, and helpers that run push in a thread."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler

from waiting import until

from rewind import NewEvent
from rewind.gateway.push import PushOptions, push
from rewind.gateway.service import parse_service


class Service:
    """A service whose `judge` returns the status and the text for an event, or None to say nothing.

    It may instead return a function, which gets the connection's socket and answers by itself.

    It keeps its port while it is down, because a socket that is bound and does not listen refuses connections.
    """

    def __init__(self) -> None:
        self.judge = lambda _: (200, "")
        self.requests = []  # the path, the headers and the event of each
        self.handled = []
        self._lock = threading.Lock()
        self._sockets = []
        self._port_holder = self._bound(0)
        self.url = f"http://127.0.0.1:{self._port_holder.getsockname()[1]}/events?from=rewind"

    @staticmethod
    def _bound(port: int) -> socket.socket:
        bound = socket.socket()
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(("127.0.0.1", port))
        return bound

    def start(self) -> Service:
        listening = self._bound(self._port_holder.getsockname()[1])
        listening.listen()
        self._sockets = sockets = [listening]
        threading.Thread(target=self._accept, args=(listening, sockets), daemon=True).start()
        return self

    def _accept(self, listening: socket.socket, sockets: list[socket.socket]) -> None:
        with listening, suppress(OSError):
            while True:
                connection, address = listening.accept()
                with self._lock:
                    if not sockets:
                        connection.close()
                        return
                    sockets.append(connection)
                threading.Thread(target=self._serve, args=(connection, address), daemon=True).start()

    def _serve(self, connection: socket.socket, address: object) -> None:
        with connection, suppress(OSError, json.JSONDecodeError):
            Handler(connection, address, self)

    def crash(self) -> None:
        with self._lock:
            while self._sockets:
                with suppress(OSError):
                    self._sockets.pop(0).shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.crash()
        self._port_holder.close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append((self.path, self.headers, event))
        if callable(verdict := self.server.judge(event)):
            verdict(self.connection)
        elif verdict is not None:
            status, text = verdict
            if status < 300:
                self.server.handled.append(event)
            self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(text), text.encode()))


@contextmanager
def pushing(store, service: Service, max_attempts: int = 3, at_once: int = 16, **times: float) -> Iterator[None]:
    options = PushOptions(max_attempts, at_once, False, **{"retry_after_s": 0.01, "outage_s": 3000} | times)
    join, stopping = partial(store.group, "mailer", max_attempts=max_attempts), threading.Event()
    thread = threading.Thread(target=push, args=(join, parse_service(service.url, ""), options, stopping), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def append_numbers(store, numbers, streams: int = 40) -> None:
    for future in [store.submit(f"s{number % streams}", NewEvent("T", b"%d" % number)) for number in numbers]:
        future.result()


def wait_until_settled(store) -> None:
    until(lambda: [(each.lag, each.waiting) for each in store.groups()] == [(0, 0)], "all events are settled")


def parked(store):
    return {int(each.event.data): each.reason for each in store.parked("mailer")}


def attempts(service: Service, number: int) -> list[int]:
    return [int(headers["Rewind-Attempt"]) for _, headers, event in service.requests if event["data"] == number]
