"""A core and a fake cluster joined without sockets, under a clock that only moves when a test says so.

Messages take no time, but on lines that a test has slowed down.
"""

import random
from typing import Any

from fakes.cluster import FakeCluster
from fakes.slow_link import SlowLink
from state_checks import check_client

from rewind.calls.calls import Calls
from rewind.core.appends.append import Append
from rewind.core.base import request_types
from rewind.core.base.requests import Call, Request
from rewind.core.core import Core
from rewind.core.feed import Batch, StartPosition, SubscriptionState
from rewind.core.receiving.receive_buffer import ReceiveBuffer
from rewind.errors import RewindError
from rewind.events import ANY, Event, NewEvent
from rewind_cluster.util.traffic import Traffic

START_US = 1_000_000_000


class Watcher:
    """The consumer of a subscription. `take` pops what has come."""

    def __init__(self, lab: Lab, tail: SubscriptionState, eager: bool) -> None:
        self.tail = tail
        self.eager = eager
        self.events: list[Event] = []
        self._lab = lab
        self.buffer = ReceiveBuffer(
            tail.origin, tail.positions, lambda batch: lab.core.subscriptions.consumed(batch, lab.now_us)
        )
        tail.consumer = self
        lab.core.subscriptions.add(tail, lab.now_us)

    def put(self, batch: Batch) -> None:
        self.buffer.put(batch)
        if self.eager:
            self.take()

    def end(self, error: RewindError | None) -> None:
        self.buffer.end(error)

    def take(self, count: int | None = None) -> list[Event]:
        """Pop all events, or the given number."""
        taken = []
        while (count is None or len(taken) < count) and (event := self.buffer.pop()) is not None:
            taken.append(event)
        self.events += taken
        return taken

    def close(self) -> None:
        self.buffer.end(None)
        self._lab.core.subscriptions.remove(self.tail, self._lab.now_us)


class Lab:
    """`settle` lets everything happen that needs no time; `advance` and `run_until` let time pass."""

    def __init__(self, *, nodes: int = 3, partitions: int = 4, seeds: int | list[str] = 1) -> None:
        addresses = [f"host-{number}:7070" for number in range(1, nodes + 1)]
        self.cluster = FakeCluster(addresses, partitions)
        given = addresses[:seeds] if isinstance(seeds, int) else seeds
        self.core = Core(given, "test", "tester", random.Random(7).random)
        self.calls = Calls(self.core.routing, 10_000_000)
        self.now_us = START_US
        self.sockets: dict[str, int] = {}
        self.routes: dict[str, bytes] = {}  # of the addresses that are connected
        self.lossy: set[str] = set()  # addresses whose answers get lost
        self.at = {node.address: node for node in self.cluster.nodes}  # the node that each address leads to
        self.lines: dict[str, SlowLink] = {}
        self.ended: list[Call] = []
        self._incarnation = 0
        self._extends_timeouts = False  # as the sockets do without the kernel's statistics

    # ── the network ─────────────────────────────────────────────────────────────────────────────────────────────────

    def settle(self) -> None:
        """Deliver messages in both directions until none is left."""
        for _ in range(10_000):
            work = self.core.take(self.now_us)
            self.ended.extend(work.completed)
            moved = bool(work.send or work.completed)
            if work.sockets is not None:
                moved = self._open(work.sockets) or moved
            for address, messages in work.send:
                for frames in messages:
                    self._send(address, frames)
            moved = self._hand_on(work) or moved
            check_client(self.core)
            moved = self._carry() or moved
            news = self.cluster.pushes(self.now_us)
            self.push(news)
            if not (moved or news) and not self._reconnect():
                return
        raise AssertionError("the core never comes to rest")

    def _hand_on(self, work: Any) -> bool:
        for batch in work.batches:
            batch.consumer.put(batch)
        for tail in work.ended:
            tail.consumer.end(tail.error)
        return bool(work.batches or work.ended)

    def _open(self, wanted: dict[str, int]) -> bool:
        for address in [address for address, made in self.sockets.items() if wanted.get(address) != made]:
            del self.sockets[address]
            self._hang_up(address)
        self.sockets = dict(wanted)
        return True

    def _reconnect(self) -> bool:
        moved = False
        for address, node in self.at.items():
            is_cut = address in self.lines and self.lines[address].is_cut
            if address in self.sockets and address not in self.routes and node.up and not is_cut:
                self._incarnation += 1
                self.routes[address] = f"{address}#{self._incarnation}".encode()
                self.core.connected(address, self.now_us)
                moved = True
        return moved

    def _send(self, address: str, frames: Any) -> None:
        route = self.routes.get(address)
        if route is None:
            return
        if address in self.lines:
            self.lines[address].up.send(frames, self.now_us)
        else:
            node = self.at[address]
            self._deliver(node, node.handle(route, list(frames), self.now_us))

    def _deliver(self, node: Any, answers: Any) -> None:
        addresses = {route: address for address, route in self.routes.items() if self.at[address] is node}
        for route, frames in answers:
            address = addresses.get(route)
            if address is None or address in self.lossy:
                continue
            if address in self.lines:
                self.lines[address].down.send(frames, self.now_us)
            else:
                self.core.received(address, frames, self.now_us)

    def _carry(self) -> bool:
        """Deliver the messages that have crossed a slow link."""
        moved = False
        for address, line in self.lines.items():
            if line.is_cut:
                continue
            for frames in line.up.take(self.now_us):
                node = self.at[address]
                self._deliver(node, node.handle(self.routes[address], frames, self.now_us))
                moved = True
            for frames in line.down.take(self.now_us):
                self.core.received(address, frames, self.now_us)
                moved = True
        return moved

    def _hang_up(self, address: str) -> None:
        if self.routes.pop(address, None) and self._extends_timeouts:
            self.core.extend_timeout(address, self.now_us)
        if address in self.lines:
            self.lines[address].hang_up()

    def slow_down(self, bytes_per_s: int, *, has_statistics: bool = True) -> None:
        """Delay messages by their size from now on, and simulate kernel traffic statistics, or their absence."""
        self.lines = {address: SlowLink(bytes_per_s, self.now_us) for address in self.at}
        self._extends_timeouts = not has_statistics
        if has_statistics:
            self.core.watch(self._traffic)

    def _traffic(self, address: str) -> Traffic | None:
        return self.lines[address].traffic(self.now_us, is_stopped=self.at[address].paused)

    def push(self, news: Any) -> None:
        """Deliver what nodes push, as `FakeCluster.elect` returns it."""
        for node, route, frames in news:
            self._deliver(node, [(route, frames)])

    def crash(self, node: Any) -> None:
        """Take a node down; its connection drops."""
        node.up = False
        node.clients.clear()
        self.drop(node)

    def drop(self, node: Any) -> None:
        """Break the connection to a node; it is made again as soon as the node is up."""
        for address in [address for address in self.routes if self.at[address] is node]:
            self._hang_up(address)
            self.core.disconnected(address, self.now_us)

    def resume(self, node: Any) -> None:
        """Resume a paused node."""
        self._deliver(node, node.resume(self.now_us))

    # ── time ────────────────────────────────────────────────────────────────────────────────────────────────────────

    def advance(self, us: int) -> None:
        """Let time pass, stopping at each wakeup of the core."""
        until_us = self.now_us + us
        self.settle()
        while self.now_us < until_us:
            ways = [way for line in self.lines.values() if not line.is_cut for way in (line.up, line.down)]
            arrivals_us = [at_us for way in ways if (at_us := way.next_us()) is not None]
            self.now_us = min(until_us, max(self.now_us + 1, min([self.core.wake_us, *arrivals_us])))
            self.settle()

    def run(self, *calls: Call) -> None:
        """Let time pass until calls have ended; a minute at most."""
        for _ in range(6000):
            self.settle()
            if all(call in self.ended for call in calls):
                return
            self.advance(10_000)
        raise AssertionError("a call never ended")

    # ── calls ───────────────────────────────────────────────────────────────────────────────────────────────────────

    def connect(self) -> Lab:
        """Find the map and the default context."""
        asked = [request_types.get_map(10_000_000), request_types.find_context("default", 10_000_000)]
        for request in asked:
            self.core.request(request, self.now_us)
            self.run(request)
            assert request.error is None, request.error
        self.calls.open_context(asked[1].result, self.core.cluster_id)
        self.ended.clear()
        for node in self.cluster.nodes:
            node.hears.clear()
        return self

    def leading(self, stream: str = "s") -> Any:
        """Return the node that leads a stream's partition."""
        return self.cluster.leading(self.cluster.partition_of(stream))

    def append(self, stream: str = "s", expected: int = ANY, timeout: float = 10.0, data: bytes = b"") -> Append:
        """Begin an append of one event."""
        append = self.calls.append(stream, NewEvent("T", data), expected, timeout)
        self.core.append(append, self.now_us)
        return append

    def subscribe(
        self, after: Any = None, types: Any = None, prefix: str = "", *, eager: bool = True, from_leaders: bool = False
    ) -> Watcher:
        """Begin a subscription, whose consumer takes what comes at once if it is `eager`."""
        beginning = self.calls.subscribe(after, types, prefix, None, from_leaders=from_leaders)
        return self._watch(beginning, eager)

    def subscribe_stream(self, stream: str, after: Any = 0, *, eager: bool = True) -> Watcher:
        """Begin a subscription to one stream."""
        return self._watch(self.calls.subscribe_stream(stream, after, None), eager)

    def _watch(self, beginning: StartPosition, eager: bool) -> Watcher:
        for partition, request in beginning.requests():
            beginning.accept(partition, self.ask(request).result)
        return Watcher(self, beginning.subscription(), eager)

    def ask(self, request: Request) -> Request:
        """Make a request and wait for its end."""
        self.core.request(request, self.now_us)
        self.run(request)
        return request
