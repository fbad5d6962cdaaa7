"""A cluster of node cores that real clients can connect to. Its clocks and its peers' network stay simulated."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from node_cores.cluster import Cluster, Host
from rewind_cluster.protocol.client_messages import CLIENT_CODEC
from rewind_node.network.frames import Frames
from rewind_node.network.transport import Transport
from rewind_node.testing import ANY_PORT


@contextmanager
def served(cluster: Cluster) -> Iterator[threading.Lock]:
    """Start a cluster and run its turns in a thread. Yield the lock to hold while using the cluster directly."""
    transports = {host: Transport(ANY_PORT, ANY_PORT) for host in cluster.hosts}
    for host, transport in transports.items():
        host.address, _ = transport.addresses()
    cluster.start()
    lock, stopped = threading.Lock(), threading.Event()

    def run() -> None:
        while not stopped.is_set():
            with lock:
                for host, transport in transports.items():
                    _relay(host, transport)
                cluster.turns(1)
            time.sleep(0.001)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield lock
    finally:
        stopped.set()
        thread.join()
        for transport in transports.values():
            transport.close()


def _relay(host: Host, transport: Transport) -> None:
    """Carry messages between a host's socket and its core. Each connection is a `TestClient`, named by its route."""

    def deliver(route: bytes, frames: Frames, *_: object) -> None:
        name = f"{host.name} {route.hex()}"
        known = (each for each in host.cluster.clients.values() if each.name == name)
        next(known, host.cluster.client(name)).send_raw(host, list(map(bytes, frames)))

    transport.receive(transport.poll(0), deliver, deliver)
    for client in host.cluster.clients.values():
        name, _, route = client.name.partition(" ")
        if name == host.name:
            replies, client.received = client.received, []
            messages = [(bytes.fromhex(route), [CLIENT_CODEC.encode(reply), *frames]) for _, reply, frames in replies]
            transport.send_clients(messages, lambda _: None)
