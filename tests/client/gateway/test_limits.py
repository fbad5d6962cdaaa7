"""The gateway's limits of size, time and count. Each frees what it has held when the caller is gone."""

import http.client
import socket
from contextlib import ExitStack, closing, suppress

import pytest
from gateways.running import JSON, Caller, answer_of, in_thread, new
from waiting import until

from rewind import NewEvent
from rewind.gateway import stores

pytestmark = pytest.mark.usefixtures("parser")

LIVEZ = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
POST = b"POST /v1/append HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
LARGE = NewEvent("T", b'"%b"' % (b"x" * 500_000))


def exchange(connection: socket.socket, request: bytes):
    connection.sendall(request)
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return answer_of(response, "GET", "/livez")


def wait_until_closed(connection: socket.socket) -> None:
    with suppress(ConnectionResetError):
        while connection.recv(1 << 16):
            pass


@pytest.mark.parametrize("is_chunked", [False, True])
def test_a_body_over_12_mib_is_refused(caller, is_chunked):
    chunks = [b" " * (1 << 20)] * 12 + [b" "]

    answer = caller.request("POST", "/v1/append", iter(chunks) if is_chunked else b"".join(chunks), JSON)

    assert answer.problem == (413, "TooLarge")


def test_bodies_share_a_quota_that_is_freed_when_a_caller_hangs_up(make_caller):
    caller, event = make_caller(all_bodies_bytes=100_000), new("x" * 50_000)

    with caller.connect() as slow:

        def is_refused():
            with suppress(OSError):
                slow.sendall(b" " * 100)
            return caller.append("s", event).problem == (503, "Overloaded")

        slow.sendall(POST + b"Content-Length: 99000\r\n\r\n" + b" " * 49_800)
        until(is_refused, "the quota is used up")

    until(lambda: caller.append("s", event).status == 200, "the quota is free again")


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"\x16\x03\x01 not HTTP\r\n\r\n",
        b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX: " + b"x" * 70_000 + b"\r\n\r\n",
        b"GET /livez?" + b"x" * 1_000_000,
        POST + b"Transfer-Encoding: chunked\r\n\r\nnot a size\r\n",
    ],
    ids=["garbage", "long-header", "endless-url", "bad-chunk"],
)
def test_a_malformed_request_gets_a_problem_document(caller, request_bytes, caplog):
    with caller.connect() as connection:
        assert exchange(connection, request_bytes).problem == (400, "InvalidArgument")

    assert caller.get("/livez").status == 200
    assert [each for each in caplog.records if each.levelname == "ERROR"] == []


@pytest.mark.parametrize("part", [b"", b"GET /li", POST + b"Content-Length: 9\r\n\r\n{", LIVEZ + b"GET /li"])
def test_a_request_that_is_not_finished_in_time_is_closed(make_caller, part):
    with make_caller(request_s=0.2, keep_alive_s=3000).connect() as connection:
        connection.sendall(part)

        wait_until_closed(connection)


def test_a_connection_is_kept_between_requests_and_closed_when_idle(caller, make_caller):
    with caller.connect() as kept, make_caller(request_s=3000, keep_alive_s=0.2).connect() as idle:
        assert [exchange(each, LIVEZ).status for each in (kept, idle)] == [200, 200]
        wait_until_closed(idle)

        assert exchange(kept, LIVEZ).status == 200


@pytest.mark.slow
def test_a_subscription_outlives_the_times_for_a_request(make_caller):
    with make_caller(request_s=1, keep_alive_s=1, heartbeat_s=0.1).subscribe() as subscription:
        assert all(subscription.page() for _ in range(15))


def test_a_connection_too_many_replaces_an_idle_one_and_never_a_subscriber(make_caller, store):
    caller = make_caller(connections=3, keep_alive_s=3000)
    with caller.subscribe() as subscription, caller.connect() as older, caller.connect() as newer:
        assert [exchange(each, LIVEZ).status for each in (older, newer)] == [200, 200]

        assert caller.get("/livez").status == 200

        wait_until_closed(older)
        store.append("s", NewEvent("T", b"1"))
        assert (exchange(newer, LIVEZ).status, len(subscription.events(1))) == (200, 1)


def test_a_subscription_too_many_gets_503_until_one_ends_and_appends_go_on(make_caller):
    caller = make_caller(stores=2)
    with caller.subscribe():
        with caller.subscribe():
            assert caller.get("/v1/subscribe").problem == (503, "Overloaded")
            assert caller.append("s").status == 200

        until(lambda: caller.subscribe_status() == 200, "the closed subscription is not counted")


def test_a_subscriber_that_takes_nothing_is_closed(make_caller, store):
    caller = make_caller(stores=1, stalled_subscriber_s=0.3, request_s=3000)
    store.append("s", [LARGE] * 3)

    with caller.stall("/v1/subscribe"):
        until(lambda: caller.subscribe_status() == 200, "the stalled subscription has ended")


def test_pages_for_slow_callers_share_a_quota(make_caller, store):
    caller = make_caller(all_pages_bytes=1_500_000, request_s=3000)
    store.append("s", LARGE)

    with caller.stall("/v1/read", stream="s"):
        assert caller.get("/v1/read", stream="s").problem == (503, "Overloaded")
        assert caller.get("/v1/version", stream="s").status == 200

    until(lambda: caller.get("/v1/read", stream="s").status == 200, "the quota is free again")


@pytest.mark.slow
def test_a_caller_that_does_not_take_its_page_is_closed(make_caller, store):
    caller = make_caller(all_pages_bytes=1_500_000, request_s=2)
    store.append("s", LARGE)

    with caller.stall("/v1/read", stream="s"):
        until(lambda: caller.get("/v1/read", stream="s").status == 200, "the quota is free again")


def test_reads_beyond_the_limit_wait_for_their_turn(make_caller, store):
    caller = make_caller(context_reads=1)
    store.append("s", NewEvent("T", b"1"))

    with ExitStack() as stack:
        connections = [stack.enter_context(closing(caller.send("GET", "/v1/read-all"))) for _ in range(10)]

        assert {answer_of(each.getresponse(), "GET", "/v1/read-all").status for each in connections} == {200}


@pytest.mark.slow
def test_an_idle_store_is_closed_and_one_with_a_subscription_is_not(make_caller, monkeypatch):
    opened, connect = [], stores.Caller.connect
    monkeypatch.setattr(stores.Caller, "connect", lambda self: opened.append(self) or connect(self))
    caller = make_caller(store_idle_s=0, heartbeat_s=0.1)

    with caller.subscribe() as subscription:
        assert all(subscription.page() for _ in range(15))
    until(lambda: not opened[0].engine.is_open, "the store is closed")

    assert (caller.append("s").status, len(opened)) == (200, 2)


def test_a_gateway_without_a_cluster_is_alive_and_not_ready(caller):
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        in_thread(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.3) as url,
    ):
        lonely = Caller(url)

        assert [lonely.get(path).status for path in ("/livez", "/readyz")] == [200, 503]
        assert lonely.append("s").status == 503
    until(lambda: caller.get("/readyz").status == 200, "a gateway with a cluster is ready")
