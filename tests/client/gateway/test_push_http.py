"""The HTTP of `rewind group push`: against scripted answers, a seeded misbehaving service, Node and uvicorn."""

import socket
import struct
import subprocess
import threading
import time
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
import trustme
import uvicorn
from fakes.authorities import plain_certificate
from gateways.pushed_services import Service, append_numbers, parked, pushing, wait_until_settled
from long_runs import scaled
from starlette.requests import Request
from starlette.responses import Response

from rewind.gateway.service import Answer, Failure, ServiceConnection, parse_service

SEEDS = scaled(1)
INTERIM = (b"HTTP/1.1 100 X\r\n\r\n", b"HTTP/1.1 102 X\r\n\r\n", b"HTTP/1.1 103 X\r\nLink: </a>\r\n\r\n")
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
LARGE = b"1" * 8_000_000  # more than the buffers of a connection hold
NODE_SERVICE = """
const server = require("http").createServer(async (request, response) => {
  response.writeProcessing();
  const event = await require("stream/consumers").json(request);
  response.writeEarlyHints({ link: "</a>; rel=preload" });
  setTimeout(() => response.writeHead(event.data % 3 ? 200 : 500).end(`number ${event.data}`), event.data % 7);
});
server.maxRequestsPerSocket = 3;
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
"""


@contextmanager
def scripted(*scripts, timeout_s: float = 60):
    """Yield a connection to a server that runs one script for each connection, after the first byte of a request."""
    accepted = []

    def serve():
        for script in scripts:
            with suppress(OSError):
                accepted.append(listening.accept()[0])
                accepted[-1].recv(1)
                script(accepted[-1]) if callable(script) else accepted[-1].sendall(script)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        (thread := threading.Thread(target=serve, daemon=True)).start()
        service = parse_service(f"http://127.0.0.1:{listening.getsockname()[1]}", "")
        with closing(ServiceConnection(service, timeout_s)) as connection:
            yield connection
        listening.shutdown(socket.SHUT_RDWR)
        thread.join()
    for each in accepted:
        each.close()


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"".join(INTERIM) + OK, 200),
        (b"HTTP/1.0 204\n\n", 204),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", 200),
        (b"HTTP/1.1 200 OK\r\nContent-Le", Failure.BROKE_OFF),
        (INTERIM[1] + b"HTTP/1.1 200 OK\r\n" + b"Transfer-Encoding: chunked\r\n" * 2 + b"\r\n0\r\n\r\n", 200),
        (b"HTTP/1.1 500 X\r\nA header : b\r\n\r\n" + OK, 500),
        (INTERIM[1], Failure.BROKE_OFF),
        (b"HTTP/1.1 101 X\r\nUpgrade: h2c\r\n\r\n" + OK, Failure.NOT_HTTP),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", Failure.NOT_HTTP),
    ],
)
def test_only_a_whole_final_head_gives_a_status(sent, status):
    with scripted(lambda server: (server.sendall(sent), server.shutdown(socket.SHUT_WR))) as connection:
        assert connection.post(b"1", 1).status == status


@pytest.mark.parametrize("first", [OK + OK, OK.replace(b"OK", b"OK\r\nConnection: close"), OK.replace(b"200", b"404")])
def test_a_connection_is_not_reused_after_a_second_answer_a_close_or_a_refusal(first):
    with scripted(first, OK.replace(b"200", b"500")) as connection:
        connection.post(b"1", 1)

        assert connection.post(b"2", 1).status == 500


def test_no_connection_is_reused_once_the_service_has_sent_a_body_behind_a_204():
    with scripted(b"HTTP/1.1 204 X\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", OK, OK) as connection:
        assert [connection.post(b"1", 1).status for _ in range(3)] == [204, 200, 200]


def test_a_refusal_arrives_although_the_service_does_not_read_the_body():
    with scripted(OK.replace(b"200", b"413")) as connection:
        assert connection.post(LARGE, 1).status == 413


def test_a_service_that_accepts_early_still_gets_the_whole_body():
    received = []

    def accept_then_read(server):
        server.sendall(OK)
        received.extend(iter(partial(server.recv, 1 << 20), b""))

    with scripted(accept_then_read) as connection:
        assert connection.post(LARGE, 1).is_success

    assert b"".join(received).endswith(LARGE)


@pytest.mark.parametrize("piece", [INTERIM[1], b"H"])
def test_an_answer_without_end_times_out(piece):
    def trickle(server):
        while True:
            server.sendall(piece)
            time.sleep(0.01)

    with scripted(trickle, timeout_s=0.05) as connection:
        assert connection.post(b"1", 1).status is Failure.TIMED_OUT


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [
        (b"30", 30),
        (b"1.5", 1.5),
        (b"9" * 30, 86_400),
        (b"Sat, 01 Jan 2000 00:02:00 GMT", 120),
        (b"Saturday, 01-Jan-00 00:02:00 GMT", 120),
        (b"Sat Jan  1 00:02:00 2000", 120),
        (b"Fri, 31 Dec 1999 00:00:00 GMT", 0),
        *((invalid, 0) for invalid in (b"-1", b"nan", b"\xff", b"")),
    ],
)
def test_retry_after_is_seconds_or_a_date_by_the_clock_of_the_service(header, delay_s):
    head = b"503 X\r\nDate: Sat, 01 Jan 2000 00:00:00 GMT\r\nretry-AFTER: " + header

    with scripted(OK.replace(b"200 OK", head)) as connection:
        assert connection.post(b"1", 1) == Answer(503, "", delay_s)


@pytest.mark.parametrize("value", ["Bearer dummy", 'Digest user="a", response="b"'])
@pytest.mark.parametrize("typed", ["{}\r\n", '"{}"', "Authorization: {}", "'authorization:{}'", 'Authorization: "{}"'])
def test_quotes_and_the_name_of_the_header_are_no_part_of_the_authorization(typed, value):
    assert parse_service("http://127.0.0.1:1", typed.format(value)).headers["Authorization"] == value


def misbehave(random: Random, statuses: list, connection: socket.socket) -> None:
    """Answer in one of many ways. The status is added to `statuses` before it is sent."""
    fault = random.choices(["none", "reset", "cut", "late", "garbage", "twice"], [80, 2, 2, 3, 3, 10])[0]
    status = random.choice([*[200, 201, 202, 299] * 4, 301, 307, 400, 404, 408, 413, 422, 429, 500, 502, 503, 599])
    connection.sendall(b"".join(random.choices(INTERIM, k=random.randrange(3))))
    if fault == "reset":
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raise ConnectionResetError
    if fault == "cut":
        connection.sendall(OK[: random.randrange(len(OK) - 1)])
        raise ConnectionResetError
    if fault == "late":
        connection.recv(1, socket.MSG_PEEK)  # This waits until push has given up.
    if fault in ("late", "garbage"):
        connection.sendall(OK if fault == "late" else b"200 OK\r\n\r\n" + OK)
        return
    sized = b"Content-Length: %d\r\n\r\n%b" % (len(OK), OK)  # The body looks like a further answer.
    chunked = b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n0\r\nA: b\r\n\r\n" % (len(OK), OK)
    rest = random.choice([sized, chunked, b"\r\n" + OK])
    answer = b"HTTP/1.1 %d X\r\n%b" % (status, rest)
    statuses.append(status)
    split = random.randrange(len(answer))
    connection.sendall(answer[:split])
    time.sleep(random.choice([0, 0.001, 0.03]))
    connection.sendall(answer[split:] + OK * (fault == "twice"))
    if rest not in (sized, chunked):
        connection.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_misbehaving_service_gets_each_event_in_order_until_it_accepts_or_rejects_it(store, seed):
    count, streams = 120, 30
    randoms, statuses = [Random(f"{seed}/{number}") for number in range(count)], defaultdict(list)
    overtaking = []

    def judge(event):
        number = event["data"]
        if number >= streams and not any(status < 300 or status == 422 for status in statuses[number - streams]):
            overtaking.append(number)
        return partial(misbehave, randoms[number], statuses[number])

    append_numbers(store, range(count), streams)

    with closing(Service().start()) as service:
        service.judge = judge
        with pushing(store, service, max_attempts=1000, silence_s=0.5, slow_s=0.1):
            wait_until_settled(store)

    rejected = parked(store)
    assert [n for n in range(count) if n not in rejected and not any(status < 300 for status in statuses[n])] == []
    assert [number for number in rejected if 422 not in statuses[number]] == []
    assert overtaking == []


@pytest.mark.slow
def test_the_answers_of_node_are_matched_to_their_events(store):
    append_numbers(store, range(60))

    with subprocess.Popen(["node", "-e", NODE_SERVICE], stdout=subprocess.PIPE) as node:  # noqa: S607 - from the PATH
        try:
            service = SimpleNamespace(url=f"http://127.0.0.1:{int(node.stdout.readline())}")
            with pushing(store, service, max_attempts=1, at_once=4):
                wait_until_settled(store)
        finally:
            node.kill()

    assert parked(store) == {number: f"the service answered 500: number {number}" for number in range(0, 60, 3)}


def test_uvicorn_gets_large_events_on_one_tls_connection_once_its_certificate_is_trusted(tmp_path):
    ports, authority, certificate = set(), trustme.CA(), tmp_path / "service.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)

    async def application(scope, receive, send):
        ports.add(scope["client"][1])
        await Response(str(len(await Request(scope, receive).body())))(scope, receive, send)

    options = {"lifespan": "off", "ws": "none", "log_config": None, "ssl_certfile": certificate}
    server = uvicorn.Server(uvicorn.Config(application, **options))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        service = parse_service(f"https://127.0.0.1:{listening.getsockname()[1]}", "")
        (thread := threading.Thread(target=server.run, args=([listening],), daemon=True)).start()
        with closing(ServiceConnection(service, 60)) as connection:
            untrusted = connection.post(b"1", 1)
            service.tls.load_verify_locations(cadata=plain_certificate(authority))
            answers = [connection.post(body, 1) for body in (b"1", LARGE, b"12")]
        server.should_exit = True
        thread.join()

    assert "certificate verify failed" in str(untrusted)
    assert (answers, len(ports)) == ([Answer(200, str(size)) for size in (1, len(LARGE), 2)], 1)
