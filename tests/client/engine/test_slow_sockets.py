"""Real sockets over a slow or dead network link."""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import rewind
from rewind import NewEvent

BYTES_PER_S = 200_000
PIECE_BYTES = 4000
EVENT_BYTES = 1_000_000  # five seconds: a client waits four for answers to its pings, two for heartbeats


class SlowDoor:
    """Passes connections on to an address, byte by byte, slowly in both directions."""

    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self._target = host, int(port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)  # what it has not taken waits there
        self._open: list[socket.socket] = [self._listener]
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.passed = 0  # connections
        self._stale = 0  # of these: they stay open, and nothing passes
        self._start(self._accept)

    @staticmethod
    def _start(*work: Any) -> None:
        threading.Thread(target=work[0], args=work[1:], daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            self.passed += 1
            node = socket.create_connection(self._target)
            self._open += [client, node]
            self._start(self._pass_on, self.passed, client, node)
            self._start(self._pass_on, self.passed, node, client)

    def _pass_on(self, number: int, source: socket.socket, target: socket.socket) -> None:
        try:
            while piece := source.recv(PIECE_BYTES):
                if number <= self._stale:
                    return
                target.sendall(piece)
                time.sleep(len(piece) / BYTES_PER_S)
            target.shutdown(socket.SHUT_WR)
        except OSError:
            return

    def cut(self) -> None:
        """Let nothing more pass on the connections there are."""
        self._stale = self.passed

    def close(self) -> None:
        for each in self._open:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)  # which ends a wait, as closing does not
            each.close()


@pytest.fixture
def doors(server: Any) -> Iterator[list[SlowDoor]]:
    """Let clients reach the nodes only over slow links, after one has appended a large event."""
    with rewind.connect(server.addresses) as store:
        store.append("there", NewEvent("T", bytes(EVENT_BYTES)))
    made = [SlowDoor(address) for address in server.addresses]
    for node, door in zip(server.cluster.nodes, made, strict=True):
        node.address = door.address
    yield made
    for door in made:
        door.close()


@pytest.mark.slow
def test_large_events_come_and_go_on_one_connection_to_each_node(doors: list[SlowDoor]) -> None:
    given = [door.address for door in doors]
    with (
        rewind.connect(given, timeout=30) as writer,
        rewind.connect(given, timeout=30) as reader,
        ThreadPoolExecutor() as threads,
    ):
        appended = threads.submit(writer.append, "new", NewEvent("T", bytes(EVENT_BYTES)))
        read = threads.submit(lambda: [len(event.data) for event in reader.read("there")])

    assert appended.result().version == 1
    assert read.result() == [EVENT_BYTES]
    assert [door.passed for door in doors] == [2, 2, 2]


def test_a_connection_on_which_nothing_passes_any_more_is_replaced(doors: list[SlowDoor]) -> None:
    with rewind.connect([door.address for door in doors], timeout=20) as store:
        store.append("s", NewEvent("T", b""))
        for door in doors:
            door.cut()

        appended = store.append("s", NewEvent("T", b""))

    assert appended.version == 2
    assert max(door.passed for door in doors) == 2


@pytest.mark.slow
def test_without_tcp_statistics_large_events_come_and_go_too(doors: list[SlowDoor], monkeypatch) -> None:
    monkeypatch.setattr("rewind_cluster.util.traffic.is_supported", lambda: False)
    given = [door.address for door in doors]
    with (
        rewind.connect(given, timeout=90) as writer,
        rewind.connect(given, timeout=90) as reader,
        ThreadPoolExecutor() as threads,
    ):
        appended = threads.submit(writer.append, "new", NewEvent("T", bytes(EVENT_BYTES)))
        read = threads.submit(lambda: [len(event.data) for event in reader.read("there")])

    assert (appended.result().version, read.result()) == (1, [EVENT_BYTES])
