"""The receive limit: a bound in bytes on what a node holds for one connection and has not read yet.

ZeroMQ's own limit, `RCVHWM`, must stay off. libzmq 4.3.5 stops a connection's input when its queue is full. If the
connection then breaks, the next heartbeat on it aborts the process (`!_io_error` in `stream_engine_base.cpp`), and any
client may send heartbeats. That limit also counts messages, whatever their size or number of frames.

So ZeroMQ reads all that arrives, and the backpressure comes from the kernel. A connection's *backlog* is what the
kernel has received on it, less what the node's loop has read. While that is over the limit, the connection is *paused*:
the kernel drops its packets, and the sender's TCP repeats them. A pause of `DEAD_PEER_S` ends the connection. A sender
whose packets have the highest time to live cannot be paused (see `admit`), and is disconnected instead.

Small messages take many times their size, and the queues of closed connections stay until they are read. So there is
also a limit on how much the process may grow while the loop is behind. Beyond it, even small backlogs are paused.

A thread does this, because the loop may be waiting for a disk. It looks at the connections only after the process has
grown, so an ordinary node pays nothing for each of them. A backlog may so exceed its limit by `GROWTH_BYTES`, and
by what arrives in `INTERVAL_S`. All this needs the TCP statistics of Linux.
"""

import os
import re
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from rewind_cluster.util.traffic import is_supported, traffic_on, with_borrowed
from rewind_node.network.frames import Frames
from rewind_node.network.listening import admit, local_port
from rewind_node.network.poller import Poller

DESCRIPTOR_PROPERTY = b"__fd"  # The property of a message that is behind ZeroMQ's `SRCFD`.
BACKLOG_BYTES_MAX = 64 * 1024 * 1024  # all appends that a client may have in flight, so that none of ours is paused
QUEUED_MEMORY_BYTES_MAX = 128 * 1024 * 1024
SMALL_BACKLOG_BYTES = 256 * 1024
GROWTH_BYTES = 16 * 1024 * 1024
INTERVAL_S = 0.025  # 30 MB at 10 Gbit/s
REST_FACTOR = 10  # With thousands of connections, the thread still takes at most a tenth of the time.
HEARTBEAT_BYTES_PER_S = 100  # The loop never sees ZeroMQ's heartbeats: two a second, of 42 bytes if encrypted.
# A frame's header has 2 bytes, or 9 from 256 bytes of content on (RFC 37/ZMTP). Encryption adds to the content.
HEADER_BYTES, LONG_HEADER_BYTES, SHORT_FRAME_BYTES_MAX, CURVE_BYTES = 2, 9, 255, 33
_STATUS = re.compile(rb"FDSize:\s*(\d+).*RssAnon:\s*(\d+) kB", re.DOTALL)  # See proc_pid_status(5).


def wire_bytes(frames: Frames, encryption_bytes: int) -> int:
    """Return the exact size of a message on the wire. An estimate would add up to any error on an old connection."""
    total = 0
    for frame in frames:
        size = len(frame) + encryption_bytes
        total += size + (HEADER_BYTES if size <= SHORT_FRAME_BYTES_MAX else LONG_HEADER_BYTES)
    return total


@dataclass(slots=True)
class Backlog:
    """The unread bytes of one connection. It begins at 0 when it is first seen, so it is never too high."""

    message_bytes_max: int
    received: int
    read: int
    seen_s: float
    bytes: int = 0
    was_read: bool = False  # whether the loop has read any of it between the last two updates
    paused_at: int | None = None  # `received` when the pause began

    def update(self, received: int, read: int, now_s: float) -> None:
        """Take new totals. `read` must be the earlier reading, because the loop goes on meanwhile."""
        heartbeat_bytes = int((now_s - self.seen_s) * HEARTBEAT_BYTES_PER_S)
        self.bytes = max(0, self.bytes + received - self.received - (read - self.read) - heartbeat_bytes)
        self.received, self.read, self.seen_s, self.was_read = received, read, now_s, read != self.read

    def must_wait(self, *, is_short_of_memory: bool, is_stalled: bool) -> bool:
        """Return whether to pause. There is always room for one message, which the loop cannot read until it is whole.

        A running loop reads from all connections in turn. So one that it has not read from has no whole message.
        """
        if is_short_of_memory and (self.was_read or is_stalled):
            return self.bytes > SMALL_BACKLOG_BYTES
        return self.bytes > self.message_bytes_max + BACKLOG_BYTES_MAX


class ReceiveLimit:
    """The backlogs of the connections to some ports of this process.

    `ports` has the size of each port's largest message. `counts` has the bytes that the loop has read, by the value of
    `DESCRIPTOR_PROPERTY`.
    """

    def __init__(self, ports: Mapping[int, int], counts: Mapping[bytes, int], poller: Poller) -> None:
        self._ports = ports
        self._counts = counts
        self._poller = poller
        self._backlogs: dict[int, Backlog] = {}  # by the socket's inode, because descriptors are reused
        self._has_paused = False
        self._polls = -1
        self._lowest_bytes = 0  # the process's least memory since the last check
        self._caught_up_bytes = 0  # its memory when the loop last had nothing left to read

    def run(self, status_descriptor: int, stopped: threading.Event) -> None:
        """Watch the process's memory until `stopped` is set."""
        rest_s = 0.0
        while not stopped.wait(max(INTERVAL_S, rest_s)):
            found = _STATUS.search(os.pread(status_descriptor, 1 << 20, 0))
            if found is None:  # A sandbox imitates the file only in part.
                return
            began_s = time.thread_time()
            self.observe(int(found[1]), int(found[2]) * 1024)
            rest_s = REST_FACTOR * (time.thread_time() - began_s)

    def observe(self, descriptors: int, memory_bytes: int) -> None:
        """Check the connections with a descriptor below `descriptors`, if memory has grown or one is paused."""
        is_stalled, self._polls = self._polls == self._poller.polls, self._poller.polls
        if not is_stalled and not self._poller.unfinished:
            self._caught_up_bytes = memory_bytes
        is_short = memory_bytes > self._caught_up_bytes + QUEUED_MEMORY_BYTES_MAX
        if is_short or self._has_paused or memory_bytes > self._lowest_bytes + GROWTH_BYTES:
            self._check(descriptors, is_short_of_memory=is_short, is_stalled=is_stalled)
            self._lowest_bytes = memory_bytes
        self._lowest_bytes = min(self._lowest_bytes, memory_bytes)

    def _check(self, descriptors: int, *, is_short_of_memory: bool, is_stalled: bool) -> None:
        backlogs = {}
        for descriptor in range(descriptors):
            with suppress(OSError, IndexError):  # It is unused or no TCP socket, or ZeroMQ has just closed it.
                inode = os.fstat(descriptor).st_ino
                if (backlog := self._measure(descriptor, inode)) is not None:
                    backlogs[inode] = backlog
                    must_wait = backlog.must_wait(is_short_of_memory=is_short_of_memory, is_stalled=is_stalled)
                    _pause_or_resume(descriptor, inode, backlog, must_wait=must_wait)
        self._backlogs = backlogs
        self._has_paused = any(each.paused_at is not None for each in backlogs.values())

    def _measure(self, descriptor: int, inode: int) -> Backlog | None:
        """Return the current backlog at a descriptor, or None if it is no connection to one of the ports."""
        read, traffic = self._counts.get(b"%d" % descriptor, 0), traffic_on(descriptor)
        if (
            traffic is None
            or (port := local_port(descriptor)) not in self._ports
            or os.fstat(descriptor).st_ino != inode
        ):
            return None
        backlog = self._backlogs.get(inode) or Backlog(self._ports[port], traffic.received, read, time.monotonic())
        backlog.update(traffic.received, read, time.monotonic())
        return backlog


def _pause_or_resume(descriptor: int, inode: int, backlog: Backlog, *, must_wait: bool) -> None:
    if must_wait != (backlog.paused_at is not None):
        admit(descriptor, admitted=not must_wait)
        backlog.paused_at = backlog.received if must_wait else None
        if os.fstat(descriptor).st_ino != inode:  # Another connection has just got the descriptor.
            admit(descriptor, admitted=True)
    elif backlog.paused_at is not None and backlog.received > backlog.paused_at + GROWTH_BYTES:
        with_borrowed(descriptor, lambda connection: connection.shutdown(socket.SHUT_RDWR))


@contextmanager
def limiting(ports: Mapping[int, int], counts: Mapping[bytes, int], poller: Poller) -> Iterator[None]:
    """Enforce the limit on the connections to these ports, in a thread, for the time of the block."""
    if not is_supported():
        yield
        return
    stopped = threading.Event()
    with Path("/proc/self/status").open("rb") as status:  # It stays open, because descriptors may run out.
        thread = threading.Thread(
            target=ReceiveLimit(ports, counts, poller).run, args=(status.fileno(), stopped), name="receive limit"
        )
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()
