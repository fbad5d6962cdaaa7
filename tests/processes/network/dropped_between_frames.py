"""A program in which a socket learns of a dropped connection between the two frames of a message.

`dropped_between_frames.py client|node` uses a client's socket or a node's link. ZeroMQ processes such notices at every
hundredth successful receive, so a hundred messages are enough to hit one.
"""

import os
import sys
from typing import Any

import zmq

from rewind.core.pool.connections import Work
from rewind.engine.sockets import Link, Sockets
from rewind_node.network.transport import Transport

RECEIVES_PER_CHECK = 100
TIMEOUT_MS = 20_000


class Stub:
    """A stub for the core and the shell."""

    def watch(self, _: object) -> None:
        """Do nothing."""

    def wake(self) -> None:
        """Do nothing."""


def dial_as_client(address: str) -> tuple[Any, Any, object]:
    links: list[Link] = []
    stub = Stub()
    sockets = Sockets(stub, links.append, links.remove, stub.wake)  # type: ignore[arg-type]
    sockets.perform(Work(sockets={address: 1}))
    return links[0].dealer, links[0].monitor, sockets


def dial_as_node(address: str) -> tuple[Any, Any, object]:
    transport = Transport("127.0.0.1:0", "127.0.0.1:0")
    transport.dial({address})
    link = transport._links._by_address[address]
    return link.socket, link.monitor, transport


def main(kind: str) -> None:
    """Drop the connection at the worst moment, and print `alive` if the process survives."""
    server: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    router = server.socket(zmq.ROUTER)
    address = f"127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}"
    dealer, monitor, _held = {"client": dial_as_client, "node": dial_as_node}[kind](address)
    dealer.send(b"hello")
    route, _ = router.recv_multipart()
    router.send_multipart([route, b"welcome"])
    assert dealer.recv() == b"welcome"
    while monitor.poll(0):
        monitor.recv_multipart()  # the handshake

    for _ in range(RECEIVES_PER_CHECK):
        router.send_multipart([route, b"first", b"second"])
    server.destroy(TIMEOUT_MS)  # once all of that is sent
    assert monitor.poll(TIMEOUT_MS), "the drop was not noticed"
    for _ in range(RECEIVES_PER_CHECK - 1):
        dealer.recv(zmq.NOBLOCK)
    assert dealer.getsockopt(zmq.RCVMORE)
    assert dealer.recv(zmq.NOBLOCK) == b"second"

    print("alive", flush=True)  # noqa: T201 - the test reads it


if __name__ == "__main__":
    main(sys.argv[1])
    os._exit(0)  # the test is over, so the sockets are not closed
