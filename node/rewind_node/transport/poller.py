"""Polling, reading and writing ZeroMQ sockets with as few system calls as possible.

A ZeroMQ socket's descriptor is edge-triggered: it signals only after the socket was found empty. So `poll` checks the
sockets that were used since they were last found empty, and waits on the descriptors of all. `zmq.Poller` would check
every socket before and after waiting, with two system calls each.
"""

import select
from collections.abc import Iterator
from typing import Any

import zmq

from rewind_node.connections.frames import Frames

DRAIN_MESSAGES_MAX = 256  # taken from one socket in one turn: what arrives meanwhile forms the next
NOBLOCK, NOBLOCK_MORE, POLLIN = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE), int(zmq.POLLIN)  # enums are slow
SEND = zmq.backend.Socket.send  # that of `zmq.Socket` has options that are not used here, and takes twice as long


class Poller:
    """The sockets that a node polls. All operations on them must go through here, or a signal can be missed."""

    def __init__(self) -> None:
        self._signals = select.poll()
        self._signalled: dict[int, zmq.Socket[bytes]] = {}  # by descriptor
        self._unheard: set[zmq.Socket[bytes]] = set()  # may have messages that their descriptor will not signal

    def watch(self, socket: "zmq.Socket[bytes]") -> None:
        """Wait for a socket, too."""
        descriptor = socket.fileno()
        self._signals.register(descriptor, select.POLLIN)
        self._signalled[descriptor] = socket
        self._unheard.add(socket)

    def close(self, socket: "zmq.Socket[bytes]") -> None:
        """Close a socket, with what it has still to send."""
        descriptor = socket.fileno()
        self._signals.unregister(descriptor)
        del self._signalled[descriptor]
        self._unheard.discard(socket)
        socket.close(0)

    def poll(self, timeout_us: int) -> set[object]:
        """Wait until something arrives, at most `timeout_us`; return the sockets that may have something."""
        ready: set[Any] = set()
        if self._unheard:
            for socket, _ in zmq.zmq_poll([(socket, POLLIN) for socket in self._unheard], 0):
                ready.add(socket)
        # Rounded up: rounding down would spin through the last millisecond before every deadline.
        for descriptor, _ in self._signals.poll(0 if ready else -(-max(0, timeout_us) // 1000)):
            ready.add(self._signalled[descriptor])  # unchecked, because a signal nearly always means a message
        self._unheard = ready
        return set(ready)

    def has_news(self, socket: "zmq.Socket[bytes]") -> bool:
        """Return whether a message waits at a socket."""
        self._unheard.add(socket)  # polling consumes the socket's signals
        return bool(socket.poll(0))

    def messages(self, socket: "zmq.Socket[bytes]") -> Iterator[Frames]:
        """Yield the messages that wait at a socket, up to the limit for one loop iteration.

        It polls for more, because catching `zmq.Again` takes twice as long. And it reads `frame.more`, because
        `recv_multipart` asks the socket, which takes 50 % longer.
        """
        for _ in range(DRAIN_MESSAGES_MAX):
            try:
                frame = socket.recv(NOBLOCK, copy=False)
            except zmq.Again:
                break
            frames = [frame.bytes]
            while frame.more:
                frame = socket.recv(NOBLOCK, copy=False)
                frames.append(frame.bytes)
            self.last_frame: zmq.Frame = frame  # it knows its connection
            yield frames
            if not zmq.zmq_poll([(socket, POLLIN)], 0):
                break
        else:
            return
        self._unheard.discard(socket)

    def try_send(self, socket: "zmq.Socket[bytes]", frames: Frames) -> int:
        """Return 0 if the message was taken, EAGAIN if the queue is full, EHOSTUNREACH if nobody is there any more."""
        self._unheard.add(socket)  # sending consumes the socket's signals too
        try:
            for frame in frames[:-1]:
                SEND(socket, frame, NOBLOCK_MORE)
            SEND(socket, frames[-1], NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                return int(error.errno)
            raise
        return 0
