"""The two parsers of HTTP: httptools takes the usual requests, h11 the rest, and both give the same answers."""

import json
import os
import re
import socket
import subprocess
import sys
from asyncio.selector_events import _SelectorSocketTransport
from types import SimpleNamespace

import pytest
from gateways.random_requests import answers, assert_same_answers, read_to_end
from gateways.running import Caller, new
from long_runs import scaled
from waiting import until

from rewind import NewEvent
from rewind.gateway import connections

HOST = b"Host: localhost\r\n"
LIVEZ = b"GET /livez HTTP/1.1\r\n" + HOST
LAST = LIVEZ + b"Connection: close\r\n\r\n"
POST = b"POST /v1/append HTTP/1.1\r\n" + HOST + b"Content-Type: application/json\r\n"
BODY = json.dumps({"stream": "parsed", "any_version": True, "events": [new()]}).encode()
LENGTH, CHUNKED = b"Content-Length: %d\r\n" % len(BODY), b"Transfer-Encoding: chunked\r\n"
CHUNKS = b"%x\r\n%b\r\n0\r\n" % (len(BODY), BODY)
H2C = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
MALFORMED = {
    "two lengths": POST + LENGTH + b"Content-Length: 0\r\n\r\n" + BODY,
    "a list of lengths": POST + b"Content-Length: 0, %d\r\n\r\n" % len(BODY) + BODY,
    "a length and chunks": POST + LENGTH + CHUNKED + b"\r\n" + CHUNKS + b"\r\n",
    "chunks and a length": POST + CHUNKED + LENGTH + b"\r\n" + CHUNKS + b"\r\n",
    "chunks and a length in an upgrade": POST + H2C + CHUNKED + LENGTH + b"\r\n" + CHUNKS + b"\r\n",
    "a length with a sign": POST + b"Content-Length: +%d\r\n\r\n" % len(BODY) + BODY,
    "chunks twice": POST + CHUNKED + CHUNKED + b"\r\n" + CHUNKS + b"\r\n",
    "another transfer encoding": POST + b"Transfer-Encoding: gzip, chunked\r\n\r\n" + CHUNKS + b"\r\n",
    "an empty transfer encoding": POST + b"Transfer-Encoding:\r\n" + LENGTH + b"\r\n" + BODY,
    "a space before the colon": POST + b"Transfer-Encoding : chunked\r\n\r\n" + CHUNKS + b"\r\n",
    "a chunk that is too long": POST + CHUNKED + b"\r\n1\r\n" + BODY + b"\r\n0\r\n\r\n",
    "a size that ends without CR": POST + CHUNKED + b"\r\n" + CHUNKS.replace(b"\r\n", b"\n", 1) + b"\r\n",
    "an endless extension": POST + CHUNKED + b"\r\n1;" + b"x" * 600_000,
    "endless trailers": POST + CHUNKED + b"\r\n" + CHUNKS + b"X: 1\r\n" * 100_000,
    "endless headers": LIVEZ + b"X: 1\r\n" * 100_000,
    "no host": b"GET /livez HTTP/1.1\r\n\r\n",
    "two hosts": LIVEZ + b"Host: shop.example\r\n\r\n",
    "a zero in a header": LIVEZ + b"X: \0\r\n\r\n",
    "a URL that is not ASCII": "GET /livez?ü HTTP/1.1\r\n".encode() + HOST + b"\r\n",
    "two spaces": b"GET  /livez HTTP/1.1\r\n" + HOST + b"\r\n",
    "no version": b"GET /livez\r\n\r\n",
    "the start of TLS": b"\x16\x03\x01",
}
UNFINISHED = ("an endless extension", "endless trailers", "endless headers", "the start of TLS")


def statuses(received: bytes) -> list[int]:
    return [int(each) for each in re.findall(rb"HTTP/1\.1 (\d+) ", received)]


@pytest.fixture
def switches(monkeypatch) -> list[bytes]:
    """Return the bytes with which each connection goes over to h11."""
    seen, switch = [], connections.Connection._switch_to_h11
    monkeypatch.setattr(
        connections.Connection, "_switch_to_h11", lambda self, data: (seen.append(data), switch(self, data))
    )
    return seen


@pytest.mark.slow
def test_random_valid_requests_get_the_same_answers_as_without_httptools(memory, caller, switches):
    hide = "import sys; sys.modules['httptools'] = None; from rewind.cli import main; main()"
    command = [sys.executable, "-c", hide, "--servers", memory.url, "--timeout", "60", "gateway"]
    seeds = range(1000, 1000 + scaled(100))

    with subprocess.Popen([*command, "--listen", "127.0.0.1:0"], stdout=subprocess.PIPE, text=True) as without:
        try:
            assert_same_answers(memory.url, caller, Caller(without.stdout.readline().strip()), seeds)
        finally:
            without.kill()

    assert 0 < len(switches) < 0.7 * len(seeds)


def test_httptools_takes_lengths_chunks_and_offers_of_an_upgrade_and_h11_goes_on_after_them(caller, switches):
    bodies = LENGTH + b"\r\n" + BODY, CHUNKED + b"\r\n" + CHUNKS + b"\r\n"
    usual = [POST + upgrade + body for upgrade in (b"", H2C) for body in bodies]
    unusual = b"GET /livez HTTP/1.0\r\n" + HOST + b"\r\n"

    received = answers(caller, [b"".join([*usual, unusual])])

    assert (statuses(received), switches) == ([200] * 5, [unusual])


@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize("name", MALFORMED)
def test_a_malformed_request_is_refused_after_the_one_before_it_and_ends_the_connection(caller, name, monkeypatch):
    monkeypatch.setattr(connections, "LINGER_S", 60)
    before = caller.get("/v1/version", stream="parsed", context="default").json

    with caller.connect() as connection:
        connection.sendall(LIVEZ + b"\r\n")
        received = connection.recv(1000)
        connection.sendall(MALFORMED[name] + (b"" if name in UNFINISHED else LAST))
        while b"InvalidArgument" not in received:
            received += connection.recv(1000) or pytest.fail(received.decode())
        connection.shutdown(socket.SHUT_WR)
        received += read_to_end(connection)

    assert statuses(received) == [200, 400]
    assert caller.get("/v1/version", stream="parsed", context="default").json == before


@pytest.mark.usefixtures("parser")
def test_an_append_is_answered_before_a_malformed_request_that_is_pipelined_behind_it(caller, monkeypatch):
    monkeypatch.setattr(connections, "LINGER_S", 0)

    assert statuses(answers(caller, [POST + LENGTH + b"\r\n" + BODY + b"\0"])) == [200, 400]


@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize("trailer", [b"Content-Encoding: br", b"Connection: close", b"Expect: 100-continue"])
def test_a_trailer_is_no_header(caller, trailer):
    request = POST + CHUNKED + b"\r\n" + CHUNKS + trailer + b"\r\n\r\n"

    assert statuses(answers(caller, [request * 2 + LAST])) == [200, 200, 200]


@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize("after_size", [b" ", b"; a = b"])
def test_white_space_after_a_chunk_s_size_is_ignored(caller, after_size):
    request = POST + CHUNKED + b"\r\n" + CHUNKS.replace(b"\r\n", after_size + b"\r\n", 1) + b"\r\n"

    assert statuses(answers(caller, [request + LAST])) == [200, 200]


def test_a_chunk_of_many_lines_is_not_parsed_line_by_line(caller, monkeypatch):
    pieces, on_body = [], connections.HttptoolsProtocol.on_body
    monkeypatch.setattr(
        connections.HttptoolsProtocol, "on_body", lambda self, body: (pieces.append(body), on_body(self, body))
    )
    body = BODY + b"\r\n" * 2000
    request = POST + CHUNKED + b"\r\n%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)

    assert statuses(answers(caller, [request + LAST])) == [200, 200]
    assert b"".join(pieces) == body
    assert len(pieces) < 10


@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"Connection: Close", [200]),
        (b"Connection: TE, close", [200]),
        (b"Proxy-Connection: close", [200, 200]),
        (b"Expect: other, 100-continue", [100, 200, 200]),
    ],
)
def test_other_spellings_of_close_and_continue_mean_the_same_to_both_parsers(caller, header, expected):
    assert statuses(answers(caller, [POST + header + b"\r\n" + LENGTH + b"\r\n" + BODY + LAST])) == expected


@pytest.mark.usefixtures("parser")
def test_bytes_after_a_request_that_closes_the_connection_do_not_cost_it_its_answer(caller):
    with caller.subscribe({"Connection": "close"}) as subscription:
        os.write(subscription.response.fileno(), b"\r\n")
        caller.append("s")

        assert len(subscription.events(1)) == 1


@pytest.mark.parametrize("space", [b"\t", b" "])
def test_white_space_after_a_header_s_value_is_ignored(make_caller, space):
    request = POST + b"Transfer-Encoding: chunked%b\r\nConnection: close%b\r\n\r\n" % (space, space) + CHUNKS + b"\r\n"

    assert statuses(answers(make_caller(keep_alive_s=3000), [request])) == [200]


@pytest.mark.usefixtures("parser")
def test_a_subscription_ends_when_its_caller_hangs_up_although_a_request_is_pipelined_behind_it(make_caller):
    caller = make_caller(stores=1, heartbeat_s=3000)

    with caller.connect() as connection:
        connection.sendall(b"GET /v1/subscribe HTTP/1.1\r\n" + HOST + b"\r\n" + LAST)
        assert connection.recv(12) == b"HTTP/1.1 200"

    until(lambda: caller.subscribe_status() == 200, "the closed subscription is not counted")


def test_a_subscription_in_http_1_0_has_no_chunks(caller):
    with caller.connect() as connection, connection.makefile("rb") as response:
        connection.sendall(b"GET /v1/subscribe HTTP/1.0\r\n" + HOST + b"\r\n")
        head = b"".join(iter(response.readline, b"\r\n"))

        assert (b"chunked" in head, response.readline()[:4]) == (False, b"id: ")


def test_responses_that_wait_for_a_slow_caller_are_complete_after_the_switch_to_h11(caller, context, store):
    store.append("s", NewEvent("T", b'"%b"' % (b"x" * 60_000)))
    read = b"GET /v1/read?stream=s&context=%b HTTP/1.%%d\r\n%b\r\n" % (context.encode(), HOST)

    with caller.connect(stalling=True) as connection:
        connection.sendall(read % 1 + read % 0)

        assert read_to_end(connection).count(b"x" * 60_000) == 2


@pytest.mark.usefixtures("parser")
def test_a_small_response_is_one_write(caller, monkeypatch):
    written, write = [], _SelectorSocketTransport.write
    monkeypatch.setattr(_SelectorSocketTransport, "write", lambda self, data: (written.append(data), write(self, data)))

    received = [caller.append("s").body, caller.get("/v1/read", stream="s").body]

    assert [each.partition(b"\r\n\r\n")[2] for each in written if each] == received


def test_a_head_that_uvicorn_writes_together_with_its_body_is_not_held():
    written, response = [], b"HTTP/1.1 200 OK\r\n\r\n{}"
    transport = connections._JoiningTransport(SimpleNamespace(write=written.append, is_closing=bool))
    transport.holds_next_write = True

    transport.write(response)

    assert written == [response]


@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize(
    ("rest", "status"), [(b"1.0", 200), (b"1.0\r\nHost: shop.example", 421), (b"1.1\r\nHost:", 421), (b"1.1", 400)]
)
def test_only_http_1_0_needs_no_host(caller, rest, status):
    with caller.connect() as connection:
        connection.sendall(b"GET /livez HTTP/%b\r\n\r\n" % rest)

        assert connection.recv(12) == b"HTTP/1.1 %d" % status
