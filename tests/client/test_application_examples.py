"""The examples that stand between the store and other libraries, each run as a program against a `MemoryCluster`."""

import asyncio
import http.client
import json
import random
import re
import runpy
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import zmq

from rewind_node.testing import MemoryCluster

EXAMPLES = Path(__file__).parents[2] / "client" / "examples"


@contextmanager
def running(name: str, url: str, *flags: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-W", "error::ResourceWarning", str(EXAMPLES / name), "--servers", url, *flags]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as program:
        try:
            yield program
        finally:
            program.kill()


def port_of(program: subprocess.Popen[str]) -> int:
    return next(int(found[1]) for line in program.stderr if (found := re.search(r"running on \S+:(\d+)", line)))


def ask(port: int, path: str, key: str | None = None, **body: object) -> tuple[int, Any]:
    """Send a query, or with a key a command."""
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        if key is None:
            connection.request("GET", path)
        else:
            headers = {"Idempotency-Key": key, "Content-Type": "application/json"}
            connection.request("POST", path, json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.load(response)


def test_the_web_application_takes_a_command_once_and_reads_its_writes(fresh_memory: MemoryCluster) -> None:
    with running("web_application.py", fresh_memory.url, "--port=0") as program:
        port = port_of(program)
        pay = partial(ask, port, "/orders/7/payments")

        first = pay("a", cents=990)
        assert ask(port, f"/orders/7?token={first[1]['token']}")[1]["paid_cents"] == 990
        assert (first[0], pay("a", cents=990), pay("a", cents=1)[0]) == (201, first, 409)
        with fresh_memory.outcome_unknown(written=True):
            assert pay("b", cents=10)[0] == 503
        assert ask(port, f"/orders/7?token={pay('b', cents=10)[1]['token']}")[1]["paid_cents"] == 1000
        assert [ask(port, path)[0] for path in ("/orders/8", "/orders/7?token=wrong")] == [404, 400]

        while (status := ask(port, "/receipts/status")[1])["lag"] or ask(port, "/orders/7")[1]["receipts"] < 2:
            assert program.poll() is None
        assert status["parked"] == []
        assert ask(port, "/orders/7") == (200, {"paid_cents": 1000, "receipts": 2})


def test_the_web_application_stopped_among_requests_ends_in_order_and_doubles_nothing(
    fresh_memory: MemoryCluster,
) -> None:
    source, taken = random.Random(1), 0
    for stop in (signal.SIGTERM, signal.SIGINT):
        with running("web_application.py", fresh_memory.url, "--port=0") as program:
            port = port_of(program)
            assert ask(port, "/orders/7/payments", "0", cents=1)[1]["version"] == 1

            threading.Timer(source.uniform(0, 0.1), program.send_signal, [stop]).start()
            with suppress(ConnectionError):
                while True:
                    token = ask(port, "/orders/7/payments", str(taken), cents=1)[1]["token"]
                    assert ask(port, f"/orders/7?token={token}")[1]["paid_cents"] == taken + 1
                    taken += 1

            output = program.stderr.read()
            assert "shutdown complete" in output
            assert all(line.startswith("INFO") for line in output.splitlines()), output


@pytest.mark.asyncio
async def test_the_lifespan_leaves_no_task_wherever_it_is_cancelled(fresh_memory: MemoryCluster) -> None:
    lifespan = runpy.run_path(str(EXAMPLES / "web_application.py"))["lifespan"]

    async def live() -> None:
        async with lifespan(fresh_memory.url, None):
            await asyncio.sleep(0)

    for attempt in count():
        task = asyncio.create_task(live())
        for _ in range(int(1.2**attempt)):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

        assert asyncio.all_tasks() == {asyncio.current_task()}
        if not task.cancelled():
            break
    assert task.exception() is None


class OriginalClient:
    """Sockets at a gateway, as the original's clients have them."""

    def __init__(self, requests: zmq.Socket, news: zmq.Socket) -> None:
        self.requests, self.news = requests, news

    def ask(self, *frames: bytes) -> list[bytes]:
        self.requests.send_multipart(frames)
        return self.requests.recv_multipart()


@pytest.fixture
def original(fresh_memory: MemoryCluster) -> Iterator[OriginalClient]:
    query, stream = (f"ipc://@rewind-test-{uuid4()}" for _ in range(2))
    with (
        running("original_protocol.py", fresh_memory.url, "--query", query, "--stream", stream) as program,
        zmq.Context() as sockets,
        sockets.socket(zmq.REQ) as requests,
        sockets.socket(zmq.SUB) as news,
    ):
        requests.linger = 0
        requests.connect(query)
        news.connect(stream)
        news.subscribe(b"")
        yield OriginalClient(requests, news)
        program.send_signal(signal.SIGINT)
        assert (program.stderr.read(), program.wait()) == ("", 0)


def test_the_gateway_answers_queries_by_the_hundred_and_between_two_ids(original: OriginalClient) -> None:
    events = [b"\xff%d" % number for number in range(102)]
    assert original.ask(b"QUERY", b"", b"") == [b"END"]
    assert all(original.ask(b"PUBLISH", data) == [b"PUBLISHED"] for data in events)

    first = original.ask(b"QUERY", b"", b"")
    *rest, end = original.ask(b"QUERY", first[-2], b"")

    assert (len(first), (first + rest)[1::2], end) == (200, events, b"END")
    assert original.ask(b"QUERY", first[0], first[4]) == [*first[2:6], b"END"]


def test_the_gateway_outlives_bad_requests_and_broadcasts_a_chain_of_ids(original: OriginalClient) -> None:
    unknown = str(uuid4()).encode()
    for bad in ([b"GET"], [b"QUERY", b"\xff", b""], [b"QUERY", b"", unknown], [b"PUBLISH", bytes(2 << 20)]):
        assert original.ask(*bad)[0].startswith(b"ERROR ")

    while not original.news.poll(10):  # what is broadcast before a listener is known is lost
        original.ask(b"PUBLISH", b"early")
    original.ask(b"PUBLISH", b"last")
    heard = [original.news.recv_multipart()]
    while heard[-1][2] != b"last":
        heard.append(original.news.recv_multipart())

    assert heard[-1][1] == heard[-2][0]
    assert original.ask(b"QUERY", heard[-2][0], b"") == [heard[-1][0], b"last", b"END"]


def test_the_revenue_by_country_is_right_only_in_one_order(fresh_memory, capsys) -> None:
    main = runpy.run_path(str(EXAMPLES / "customers_and_orders.py"))["main"]

    main(["--servers", fresh_memory.url])
    ordered = capsys.readouterr().out
    main(["--servers", fresh_memory.url, "--unordered"])

    assert ordered == "France: 200 €\nSpain: 500 €\n"
    assert "unknown customer" in capsys.readouterr().out
