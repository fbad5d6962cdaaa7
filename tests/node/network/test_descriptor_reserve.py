"""The descriptor reserve: a flood of connections neither exhausts it nor disturbs connected clients."""

import os
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest
import zmq
from waiting import until

from rewind_node.exits import UsageError
from rewind_node.network import descriptor_reserve
from rewind_node.network.descriptor_reserve import DescriptorReserve
from rewind_node.network.transport import Transport

LIMIT = 200
CROWD = (
    "import resource, socket, sys\n"
    "resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)\n"
    "crowd = []\n"
    "while True:\n"
    "    crowd.append(socket.create_connection(('127.0.0.1', int(sys.argv[1]))))\n"
    "    crowd[-1].recv(1)\n"  # a greeting comes from who has accepted it: so none of them overtakes the others
)


@pytest.fixture
def limit_to(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], None]]:
    """Let this process have only so many descriptors until the test is over."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(descriptor_reserve, "DESCRIPTORS_WANTED", 0)
    yield lambda count: resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


class Door:
    """The sockets of a node whose clients are let in and kept out by a reserve."""

    def __init__(self) -> None:
        self.reserve = DescriptorReserve()
        self.transport = Transport("127.0.0.1:0", "127.0.0.1:0", self.reserve.queue_max)
        self.address = self.transport._clients.get(zmq.LAST_ENDPOINT).decode()
        self.heard: list[bytes] = []

    def until(self, condition: Callable[[], bool]) -> None:
        until(condition, meanwhile=self._turn)

    def _turn(self) -> None:
        self.reserve.check(self.transport.admit_clients)
        self.transport.receive(self.transport.poll(10_000), self._take, self._take)

    def _take(self, _route: bytes, frames: list[bytes]) -> None:
        self.heard += frames


@pytest.fixture
def door(limit_to: Callable[[int], None]) -> Iterator[Door]:
    limit_to(LIMIT)
    made = Door()
    yield made
    made.transport.close()


@contextmanager
def crowd_at(address: str) -> Iterator[None]:
    """Have far more connections than there are descriptors, which say nothing."""
    with subprocess.Popen([sys.executable, "-c", CROWD, address.rpartition(":")[2]]) as process:
        try:
            yield
        finally:
            process.kill()


def nothing_can_be_opened() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return True
    return False


def test_a_connection_flood_takes_no_descriptor_of_the_reserve_and_ends_no_connection(door: Door) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as early, context.socket(zmq.DEALER) as late:
        early.connect(door.address)
        early.send(b"early")
        door.until(lambda: door.heard == [b"early"])

        with crowd_at(door.address):
            until(nothing_can_be_opened)  # the node has not looked meanwhile
            door.until(lambda: door.reserve.is_in_use)
            with ExitStack() as files:
                for _ in range(door.reserve.size - door.reserve.queue_max - 1):
                    files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
            early.send(b"still here")
            door.until(lambda: door.heard[1:] == [b"still here"])
            late.connect(door.address)
            late.send(b"late")
            assert door.reserve.is_in_use
        door.until(lambda: not door.reserve.is_in_use)

        door.until(lambda: door.heard[2:] == [b"late"])


def test_a_process_that_may_open_hardly_any_file_reports_which_limit_to_raise(
    limit_to: Callable[[int], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descriptor_reserve, "DESCRIPTORS_MIN", LIMIT + 1)
    limit_to(LIMIT)

    with pytest.raises(UsageError, match="LimitNOFILE"):
        DescriptorReserve()
