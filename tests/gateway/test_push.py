"""`rewind group push`: which answers of a service settle an event, and what an outage or a crash does."""

import json
import socket
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler

import pytest
from gateways import fitting
from keyed_cluster import command
from real_cluster import eventually

from rewind import NewEvent
from rewind.gateway.push import PushOptions, push
from rewind.gateway.service import parse_service

RESTART_S = 0.3


class Service:
    """A service whose `judge` returns the status and the text for an event, or None to say nothing.

    It keeps its port while it is down, because a socket that is bound and does not listen refuses connections.
    """

    def __init__(self) -> None:
        self.judge = lambda _: (200, "")
        self.requests = []  # These are the path, the headers and the event of each.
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

    def start(self) -> "Service":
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
        if (verdict := self.server.judge(event)) is not None:
            status, text = verdict
            if status < 300:
                self.server.handled.append(event)
            self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(text), text.encode()))


@pytest.fixture
def make_service():
    with ExitStack() as stack:

        def make() -> Service:
            stack.callback((service := Service()).close)
            return service

        yield make


@pytest.fixture
def service(make_service) -> Service:
    return make_service().start()


@contextmanager
def pushing(store, service: Service, max_attempts: int = 3, **times: float) -> Iterator[None]:
    options = PushOptions(max_attempts, 16, False, **{"retry_after_s": 0.01, "outage_s": 3000} | times)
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
    eventually(lambda: [(each.lag, each.waiting) for each in store.groups()] == [(0, 0)], "all events are settled")


def parked(store):
    return {int(each.event.data): each.reason for each in store.parked("mailer")}


def attempts(service: Service, number: int) -> list[int]:
    return [int(headers["Rewind-Attempt"]) for _, headers, event in service.requests if event["data"] == number]


def test_each_status_acknowledges_parks_counts_an_attempt_or_repeats(store, service):
    repeated, seen = (301, 401, 404, 429, 502, 503), Counter()

    def judge(event):
        seen[status := event["data"]] += 1
        return (200, "") if status in repeated and seen[status] > 4 else (status, "" if status == 204 else "no address")

    service.judge = judge
    append_numbers(store, [200, 204, 422, 400, 413, 500, *repeated], streams=1000)

    with pushing(store, service):
        wait_until_settled(store)

    failed = {status: f"the service answered {status}: no address" for status in (400, 413, 500)}
    assert parked(store) == {422: "no address", **failed}
    assert [attempts(service, status) for status in (200, 204, 422)] == [[1]] * 3
    assert [attempts(service, status) for status in failed] == [[1, 2, 3]] * 3
    assert [attempts(service, status) for status in repeated] == [[1] * 5] * len(repeated)


def test_an_outage_and_an_event_that_crashes_the_service_park_only_that_event(store, service):
    poison, restarts, has_failed = 300, [], threading.Lock()

    def judge(event):
        is_outage = event["data"] >= 100 and has_failed.acquire(blocking=False)
        if event["data"] != poison and not is_outage:
            return 200, ""
        service.crash()
        restarts.append(threading.Timer(5 * RESTART_S if is_outage else RESTART_S, service.start))
        restarts[-1].start()
        return None

    service.judge = judge
    append_numbers(store, range(600))

    with pushing(store, service):
        wait_until_settled(store)
    for restart in restarts:
        restart.join()

    by_stream = defaultdict(list)
    for event in service.handled:
        by_stream[event["stream"]].append(event["version"])
    assert list(parked(store)) == [poison]
    assert {event["data"] for event in service.handled} == set(range(600)) - {poison}
    assert all(versions == sorted(versions) for versions in by_stream.values())
    assert {event["data"] for _, headers, event in service.requests if headers["Rewind-Attempt"] != "1"} == {poison}


def test_silence_counts_as_an_attempt_only_when_the_event_was_alone(store, service):
    service.judge = lambda _: None
    append_numbers(store, [0])

    with pushing(store, service, max_attempts=2, silence_s=0.2):
        wait_until_settled(store)

    assert "timed out" in parked(store)[0]
    eventually(lambda: attempts(service, 0) == [1, 1, 2], "the service has read the three requests")


def test_a_member_whose_service_stays_down_leaves_its_events_to_the_other_and_returns(store, make_service, caplog):
    down, up = make_service(), make_service().start()
    append_numbers(store, range(100))

    with pushing(store, down, outage_s=1):
        eventually(lambda: any(each.owner for g in store.groups() for each in g.partitions.values()), "it has joined")
        with pushing(store, up):
            wait_until_settled(store)
        down.start()
        append_numbers(store, [100])
        eventually(lambda: bool(down.handled), "it is a member again")

    assert {event["data"] for event in up.handled} == set(range(100))
    assert {headers["Rewind-Attempt"] for _, headers, _ in up.requests} == {"1"}
    assert "left the group" in caplog.text


def test_an_event_that_keeps_being_refused_is_reported_once(store, service, caplog):
    service.judge = lambda _: (404, "no such route")
    append_numbers(store, [0])

    with pushing(store, service, outage_s=0):
        eventually(lambda: len(service.requests) > 2, "it was sent three times")

    assert caplog.text.count("the service answered 404: no such route") == 1


def test_the_command_filters_authorizes_and_finishes_its_request_at_sigterm(
    memory, context, store, service, start, monkeypatch
):
    may_answer = threading.Event()
    service.judge = lambda _: may_answer.wait() and (422, "bad\n\x1b[2J")
    for stream, kind in (("a", "Other"), ("b", "A"), ("a", "A")):
        store.append(stream, NewEvent(kind, b"1"))
    monkeypatch.setenv("REWIND_PUSH_AUTHORIZATION", "Bearer dummy")
    words = ("group", "push", "mailer", service.url, "--types", "A,B", "--prefix", "a", "--base64")
    program = start("--servers", memory.url, "--context", context, *words)
    eventually(lambda: bool(service.requests), "the event is posted")

    program.process.terminate()
    may_answer.set()

    assert program.process.wait() == 0
    [(path, headers, event)] = service.requests
    assert (path, headers["Authorization"]) == ("/events?from=rewind", "Bearer dummy")
    assert (fitting("Event", event)["stream"], event["version"], event["data_base64"]) == ("a", 2, "MQ==")
    assert (list(parked(store)), store.group_status("mailer").members) == ([1], ())
    assert program.log.endswith("bad\\n\\x1b[2J\n")


def test_the_command_ends_with_an_error_when_its_context_is_deleted(memory, context, store, service, start):
    program = start("--servers", memory.url, "--context", context, "group", "push", "mailer", service.url)
    eventually(lambda: bool(store.groups()), "it has joined")

    store.delete_context(context)

    assert program.process.wait() == 1
    assert "Traceback" not in program.log


@pytest.mark.parametrize(
    ("url", "authorization", "cause"),
    [
        ("127.0.0.1:1/x", "", "must look like"),
        ("ftp://127.0.0.1/", "", "must look like"),
        ("http://127.0.0.1:port/", "", "invalid host or port"),
        ("http://127.0.0.1:1/a b", "", "percent-encode"),
        ("http://me:dummy@127.0.0.1:1/", "", "REWIND_PUSH_AUTHORIZATION"),
        ("http://127.0.0.1:1/", "dummy\r\nX: y", "one line"),
    ],
)
def test_a_bad_url_or_authorization_is_a_usage_error_that_quotes_no_secret(
    memory, monkeypatch, url, authorization, cause
):
    monkeypatch.setenv("REWIND_PUSH_AUTHORIZATION", authorization)

    said = command("--servers", memory.url, "group", "push", "mailer", url)

    assert (said.code, cause in said.err, "dummy" in said.err) == (2, True, False)
