"""DNS resolution never blocks, and keeps the last result while the name server is unresponsive."""

import socket
import threading
from queue import SimpleQueue

import pytest
from name_lookups import replace_lookups

from rewind_node.network.resolver import EndpointPicker

WAIT_MAX_S = 20.0
NAMED = "b.example:7071"


class NameServer:
    """A fake name server that answers on demand."""

    def __init__(self) -> None:
        self.resolver = EndpointPicker()
        self._earlier_threads = threading.enumerate()
        self._answers: SimpleQueue[list[str] | int] = SimpleQueue()

    def getaddrinfo(self, _host: str, port: int, **_: int) -> list[tuple]:
        answer = self._answers.get(timeout=WAIT_MAX_S)
        if isinstance(answer, int):
            raise socket.gaierror(answer, "no address")
        return [(0, 0, 0, "", (host, port)) for host in answer]

    def answer(self, answer: list[str] | int) -> None:
        self.resolver.endpoint(NAMED)
        self._answers.put(answer)
        for thread in threading.enumerate():
            if thread.name == "rewind-resolver" and thread not in self._earlier_threads:
                thread.join()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rewind_node.network.resolver.LOOKUP_INTERVAL_S", 0)
    server = NameServer()
    replace_lookups(monkeypatch, server.getaddrinfo)
    yield server
    server.answer([])


def test_a_silent_name_server_costs_one_thread_and_holds_nobody_up(server: NameServer) -> None:
    before = set(threading.enumerate())

    found = {server.resolver.endpoint(NAMED) for _ in range(10)}

    assert found == {None}
    assert len(set(threading.enumerate()) - before) == 1


@pytest.mark.parametrize(
    ("later", "endpoint"),
    [(["127.0.0.3"], "127.0.0.3:7071"), (socket.EAI_AGAIN, "127.0.0.2:7071"), (socket.EAI_NONAME, None)],
    ids=["moved", "no answer", "no such name"],
)
def test_the_last_answer_holds(server: NameServer, later: list[str] | int, endpoint: str | None) -> None:
    server.answer(["127.0.0.2"])

    server.answer(later)

    assert server.resolver.endpoint(NAMED) == endpoint


def test_each_address_of_a_name_has_its_turn_and_keeps_it_if_it_is_reached(
    server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind_node.network.resolver.ATTEMPT_S", 0)
    server.answer(["::1", "127.0.0.3", "127.0.0.2"])

    dialled = [server.resolver.endpoint(NAMED) for _ in range(3)]
    server.resolver.reached(NAMED)

    assert sorted(dialled) == ["127.0.0.2:7071", "127.0.0.3:7071", "[::1]:7071"]
    assert server.resolver.endpoint(NAMED) == dialled[-1]


@pytest.mark.parametrize("address", ["127.0.0.2:7071", "[::1]:7071"])
def test_an_ip_address_is_not_looked_up(server: NameServer, address: str) -> None:
    assert server.resolver.endpoint(address) == address
