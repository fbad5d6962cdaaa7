"""Round trips between the machines of a `NamedNetwork`, also on kernels without netem.

Each machine routes its packets for distant ones into a TUN device. A relay process holds each packet for half a round
trip, and writes it to the receiver's device. So TCP sees the delay, which it would not behind a proxy.
"""

import fcntl
import heapq
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from multiprocessing import get_context
from typing import Any

from chaos.commands import run
from chaos.named import NamedNetwork

DEVICE = "distant"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000  # of <linux/if_tun.h>
ADDRESSES = slice(12, 20)  # the sender's and the receiver's, in an IPv4 header
PACKET_BYTES_MAX = 65_535

Routes = dict[bytes, tuple[float, int]]  # by `ADDRESSES`: the delay in seconds, and the receiver's device


@contextmanager
def distances(network: NamedNetwork, round_trips_ms: Mapping[tuple[str, str], float]) -> Iterator[Callable[[], int]]:
    """Delay the packets between pairs of machines. Yield a function that returns how many bytes have been delayed."""
    devices = {machine: _device(network, machine) for machine in {each for pair in round_trips_ms for each in pair}}
    routes: Routes = {}
    for pair, round_trip_ms in round_trips_ms.items():
        for sender, receiver in pair, pair[::-1]:
            source, target = network.address(sender), network.address(receiver)
            routes[socket.inet_aton(source) + socket.inet_aton(target)] = round_trip_ms / 2000, devices[receiver]
            with network.entered(sender):
                run("ip", "route", "add", target, "dev", DEVICE, "src", source)
    context = get_context("fork")
    total = context.RawValue("Q")
    relay = context.Process(target=_relay, args=(list(devices.values()), routes, total, os.getpid()), daemon=True)
    relay.start()
    try:
        yield lambda: total.value
    finally:
        relay.kill()
        relay.join()
        for device in devices.values():
            os.close(device)


def _device(network: NamedNetwork, machine: str) -> int:
    with network.entered(machine):
        return open_device()


def open_device() -> int:
    """Create the TUN device in the current network namespace, and return its descriptor."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    run("ip", "link", "set", DEVICE, "up", "txqueuelen", "10000")
    return device


def _relay(devices: list[int], routes: Routes, total: Any, parent: int) -> None:
    held: list[tuple[float, int, int, bytes]] = []
    numbers = count()
    while os.getppid() == parent:
        while held and held[0][0] <= time.monotonic():
            os.write(*heapq.heappop(held)[2:])
        for device in select.select(devices, [], [], max(0, held[0][0] - time.monotonic()) if held else 1)[0]:
            packet = os.read(device, PACKET_BYTES_MAX)
            if route := routes.get(packet[ADDRESSES]):
                total.value += len(packet)
                heapq.heappush(held, (time.monotonic() + route[0], next(numbers), route[1], packet))
