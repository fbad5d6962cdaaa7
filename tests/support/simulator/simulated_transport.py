"""The simulated counterpart of a node's sockets, `rewind_node.network.Transport`, for one run of its process."""

from collections import deque
from collections.abc import Callable, Iterable
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

from rewind_node.network.frames import OnMessage
from rewind_node.network.poller import DRAIN_MESSAGES_MAX
from simulator.connection import DIALLER, LISTENER, Dial, Frames
from simulator.faults.large_appends import Congestion

if TYPE_CHECKING:
    from simulator.host import Host

SEND_US = 1  # so that a crash may come between any two messages
ADDRESS, EVENTS, MESSAGES = itemgetter(0), attrgetter("events"), attrgetter("messages")


class SimulatedTransport:
    """The transport of a turn's messages. Each leaves at the stopwatch's time, some after the turn's commit."""

    def __init__(self, host: "Host") -> None:
        self._host = host
        self._network = host.world.network
        self.dials: dict[str, Dial] = {}
        self.congestion = Congestion(host)
        self.steps_us: list[int] = []  # when each message of the turn left

    def dial(self, wanted: set[str]) -> None:
        """Connect to these addresses and to no others."""
        if wanted == self.dials.keys():
            return
        for address in sorted(wanted - self.dials.keys()):
            self.dials[address] = self._network.dial(self._host, address)
        for address in sorted(self.dials.keys() - wanted):
            self._network.hang_up(self.dials.pop(address))

    @property
    def has_arrivals(self) -> bool:
        """Whether a message or connection event is waiting."""
        dials = self.dials.values()
        return any(self._host.receive_queues.values()) or any(map(EVENTS, dials)) or any(map(MESSAGES, dials))

    def receive_links(
        self,
        _ready: set[object],
        on_up: Callable[[str], None],
        on_down: Callable[[str], None],
        on_message: Callable[[str, Frames], None],
    ) -> None:
        """Deliver the connects, messages and disconnects of the connections that this node dialled."""
        for dial in list(self.dials.values()):
            if dial.events:
                events, dial.events = dial.events, []
                for is_up in events:
                    while not is_up and dial.messages:
                        on_message(dial.address, dial.messages.popleft())
                    (on_up if is_up else on_down)(dial.address)
            if dial.messages:
                for _ in range(min(len(dial.messages), DRAIN_MESSAGES_MAX)):
                    on_message(dial.address, dial.messages.popleft())

    def receive(self, _ready: set[object], on_peer: OnMessage, on_client: OnMessage) -> None:
        """Deliver the messages of nodes that dialled this one, then those of clients."""
        if receive_queue := self._host.receive_queues["peer"]:
            _drain(receive_queue, on_peer)
        if receive_queue := self._host.receive_queues["client"]:
            _drain(receive_queue, on_client)

    def send_links(self, messages: Iterable[tuple[str, Frames]]) -> None:
        """Send to nodes that this one dialled, if the connection is up."""
        # Across connections there is no order. Sorted, because a core can queue in the order of a set.
        for address, frames in sorted(messages, key=ADDRESS):
            dial = self.dials.get(address)
            if dial is not None and dial.connection is not None:
                self._network.send(dial.connection, DIALLER, frames, self._left_us())

    def send_peers(self, messages: Iterable[tuple[bytes, Frames]]) -> None:
        """Answer nodes that dialled this one."""
        for route, frames in messages:
            self._send(route, frames)

    def send_clients(self, messages: Iterable[tuple[bytes, Frames]], on_gone: Callable[[bytes], None]) -> None:
        """Send to clients; call `on_gone` for each that has disconnected."""
        for route, frames in messages:
            if self._send(route, frames):
                self.congestion.sent(self._host.routes[route], frames)
            else:
                on_gone(route)

    def _send(self, route: bytes, frames: Frames) -> bool:
        connection = self._host.routes.get(route)
        if connection is None:
            return False
        self._network.send(connection, LISTENER, frames, self._left_us())
        return True

    def _left_us(self) -> int:
        watch = self._host.watch
        watch.now_us += SEND_US
        self.steps_us.append(watch.now_us)
        return watch.now_us


def _drain(receive_queue: deque[tuple[bytes, Frames]], on_message: Callable[[bytes, Frames], None]) -> None:
    for _ in range(min(len(receive_queue), DRAIN_MESSAGES_MAX)):
        on_message(*receive_queue.popleft())
