"""Send queues: the messages that clients have not taken yet, and the backpressure that bounds them.

One connection can have thousands of subscriptions and reads, each due an append of 8 MiB. ZeroMQ limits its queues by
the number of messages, whatever their size. So a large message is *tracked*: it counts here until ZeroMQ has written
it. A client for which too much waits is *congested*, and the core reads no further events for it. Headers are sent all
the same, because they carry heartbeats and the answers to appends. Only a client that lets those pile up is forgotten,
so that it retries and does not wait for a dropped message.
"""

from collections import deque
from collections.abc import Callable, Iterable

import zmq

from rewind_node.network.frames import Frames
from rewind_node.network.poller import Poller

CLIENT_QUEUE_MESSAGES = 16  # ZeroMQ queues this many per client: 20 MiB, apart from tracked ones.
TRACKED_BYTES = 1280 * 1024  # Only a large append makes a frame larger than this, so few messages pay for tracking.
CONGESTED_BYTES = 1024 * 1024  # Less than this is a burst of small messages, which ZeroMQ soon accepts.
HEADERS_BYTES_MAX = 8 * 1024 * 1024  # room for the answers to some hundred thousand appends


def start_tracking() -> None:
    """Let pyzmq open the file descriptors that it needs to track messages. Without any, it would abort the process."""
    zmq.Frame(bytes(TRACKED_BYTES), track=True, copy=False)


class SendQueue:
    """The messages for one client that ZeroMQ has not accepted, in order, and the tracked ones that it still holds."""

    __slots__ = ("bytes", "header_bytes", "messages", "tracked")

    def __init__(self) -> None:
        self.messages: deque[Frames] = deque()
        self.tracked: deque[tuple[zmq.MessageTracker, int]] = deque()  # Each has its size.
        self.bytes = 0
        self.header_bytes = 0

    def add(self, frames: Frames) -> None:
        """Put a message at the end."""
        self.messages.append(frames)
        self.bytes += sum(map(len, frames))
        self.header_bytes += len(frames[0])

    def pop(self, tracker: zmq.MessageTracker | None) -> None:
        """Remove the first message, which ZeroMQ has accepted."""
        frames = self.messages.popleft()
        self.header_bytes -= len(frames[0])
        if tracker is None:
            self.bytes -= sum(map(len, frames))
        else:
            self.tracked.append((tracker, sum(map(len, frames))))

    def release_written(self) -> None:
        """Stop counting the tracked messages that ZeroMQ has written, or dropped with their connection."""
        while self.tracked and self.tracked[0][0].done:
            self.bytes -= self.tracked.popleft()[1]


class SendQueues:
    """The sending side of the client port. `by_route` has a queue only for the clients for which something waits."""

    def __init__(self, socket: zmq.Socket[bytes], poller: Poller) -> None:
        self.by_route: dict[bytes, SendQueue] = {}
        self._socket = socket
        self._poller = poller

    def send(self, messages: Iterable[tuple[bytes, Frames]], on_gone: Callable[[bytes], None]) -> None:
        """Send or queue messages. Call `on_gone` for each client that has vanished, or lets headers pile up."""
        queues = self.by_route
        given_up = set()  # Their further messages would follow a gap.
        for route, frames in messages:
            if route in given_up:
                continue
            queue = queues.get(route)
            if queue is not None and queue.messages:
                queue.add(frames)
                if queue.header_bytes > HEADERS_BYTES_MAX:
                    del queues[route]
                    given_up.add(route)
                    on_gone(route)
            elif len(frames[-1]) > TRACKED_BYTES:
                queues.setdefault(route, SendQueue()).add(frames)
                self._flush(route, on_gone)
            elif (error_code := self._poller.try_send(self._socket, [route, *frames])) == zmq.EAGAIN:
                queues.setdefault(route, SendQueue()).add(frames)
            elif error_code:
                on_gone(route)

    def flush(self, on_gone: Callable[[bytes], None]) -> set[bytes]:
        """Send as much of each queue as ZeroMQ now accepts, and return the routes of the congested clients."""
        for route in list(self.by_route):
            self._flush(route, on_gone)
        return {route for route, queue in self.by_route.items() if queue.bytes >= CONGESTED_BYTES}

    def _flush(self, route: bytes, on_gone: Callable[[bytes], None]) -> None:
        queue = self.by_route[route]
        queue.release_written()
        while queue.messages:
            *frames, last = queue.messages[0]
            tracked = zmq.Frame(last, track=True, copy=False) if len(last) > TRACKED_BYTES else None
            error_code = self._poller.try_send(self._socket, [route, *frames, tracked or last])
            if error_code == zmq.EAGAIN:
                return
            if error_code:
                del self.by_route[route]
                on_gone(route)
                return
            queue.pop(None if tracked is None else tracked.tracker)
        if not queue.tracked:
            del self.by_route[route]
