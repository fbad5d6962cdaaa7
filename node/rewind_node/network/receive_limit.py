"""The receive limit: a bound in bytes on what a node holds for one connection and has not read yet.

ZeroMQ's own limit, `RCVHWM`, must stay off. libzmq 4.3.5 stops a connection's input when its queue is full. If the
connection then breaks, the next heartbeat on it aborts the process (`!_io_error` in `stream_engine_base.cpp`), and any
client may send heartbeats. That limit also counts messages, whatever their size or number of frames.

So ZeroMQ reads all that arrives, and the backpressure comes from the kernel. A connection's *backlog* is what the
kernel has received on it, less what the node's loop has read. While that is over the limit, the connection is *paused*:
the kernel drops its packets, and the sender's TCP repeats them. A pause of `DEAD_PEER_S` ends the connection.

A thread does this, because the loop may be waiting for a disk. It looks at the connections only after the process has
grown, so an ordinary node pays nothing for each of them. The bound is `Backlog.is_over_limit`, plus `GROWTH_BYTES`,
plus what arrives in `INTERVAL_S`. It needs the TCP statistics of Linux.
"""

import os
import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from rewind_cluster.util.traffic import is_supported, traffic_on
from rewind_node.network.frames import Frames
from rewind_node.network.listening import admit, local_port

DESCRIPTOR_PROPERTY = b"__fd"  # The property of a message that is behind ZeroMQ's `SRCFD`.
BACKLOG_BYTES_MAX = 64 * 1024 * 1024  # all appends that a client may have in flight, so that none of ours is paused
FRAME_MEMORY_BYTES = 128  # A queued frame takes this much beyond its content: a slot of 64, a header, and malloc's.
GROWTH_BYTES = 16 * 1024 * 1024
INTERVAL_S = 0.025  # 30 MB at 10 Gbit/s
REST_FACTOR = 10  # With thousands of connections, the thread still takes at most a tenth of the time.
HEARTBEAT_BYTES_PER_S = 100  # The loop never sees ZeroMQ's heartbeats: two a second, of 42 bytes if encrypted.
# A frame's header has 2 bytes, or 9 from 256 bytes of content on (RFC 37/ZMTP). Encryption adds to the content.
HEADER_BYTES, LONG_HEADER_BYTES, SHORT_FRAME_BYTES_MAX, CURVE_BYTES = 2, 9, 255, 33
_STATUS = re.compile(rb"FDSize:\s*(\d+).*RssAnon:\s*(\d+) kB", re.DOTALL)  # See proc_pid_status(5).


@dataclass(slots=True)
class ReadCount:
    """All that the loop has read from the connections with one descriptor. Only the loop changes it."""

    bytes: int = 0  # as they were on the wire. An estimate would add up to any error on a long-lived connection.
    frames: int = 0

    def add(self, frames: Frames, encryption_bytes: int) -> None:
        """Count a message."""
        self.frames += len(frames)
        for frame in frames:
            size = len(frame) + encryption_bytes
            self.bytes += size + (HEADER_BYTES if size <= SHORT_FRAME_BYTES_MAX else LONG_HEADER_BYTES)


@dataclass(slots=True)
class Backlog:
    """The unread bytes of one connection. It begins at 0 when it is first seen, so it is never too high."""

    message_bytes_max: int
    received: int
    read: ReadCount
    seen_s: float
    bytes: int = 0
    memory_per_byte: float = 1.0  # judged by the frames that were read last
    is_paused: bool = False

    def update(self, received: int, read: ReadCount, now_s: float) -> None:
        """Take new totals. `read` must be the earlier reading, because the loop goes on meanwhile."""
        read_bytes, heartbeat_bytes = read.bytes - self.read.bytes, int((now_s - self.seen_s) * HEARTBEAT_BYTES_PER_S)
        self.bytes = max(0, self.bytes + received - self.received - read_bytes - heartbeat_bytes)
        if read_bytes:
            self.memory_per_byte = 1 + FRAME_MEMORY_BYTES * (read.frames - self.read.frames) / read_bytes
        self.received, self.read, self.seen_s = received, read, now_s

    @property
    def is_over_limit(self) -> bool:
        """Whether to pause. There is always room for one message, which the loop cannot read until it is whole."""
        return (self.bytes - self.message_bytes_max) * self.memory_per_byte > BACKLOG_BYTES_MAX


class ReceiveLimit:
    """The backlogs of the connections to some ports of this process.

    `ports` has the size of each port's largest message. The keys of `counts` are values of `DESCRIPTOR_PROPERTY`.
    """

    def __init__(self, ports: Mapping[int, int], counts: Mapping[bytes, ReadCount]) -> None:
        self._ports = ports
        self._counts = counts
        self._backlogs: dict[int, Backlog] = {}  # by the socket's inode, because descriptors are reused
        self._has_paused = False

    def run(self, status_descriptor: int, stopped: threading.Event) -> None:
        """Check the connections whenever the process has grown, and while one is paused."""
        lowest_bytes, rest_s = 0, 0.0
        while not stopped.wait(max(INTERVAL_S, rest_s)):
            found = _STATUS.search(os.pread(status_descriptor, 1 << 20, 0))
            if found is None:  # A sandbox imitates the file only in part.
                return
            descriptors, memory_bytes, began_s = int(found[1]), int(found[2]) * 1024, time.thread_time()
            if memory_bytes > lowest_bytes + GROWTH_BYTES or self._has_paused:
                self.check(descriptors)
                lowest_bytes = memory_bytes
            lowest_bytes, rest_s = min(lowest_bytes, memory_bytes), REST_FACTOR * (time.thread_time() - began_s)

    def check(self, descriptors: int) -> None:
        """Pause or resume the connections with a descriptor below `descriptors`."""
        backlogs = {}
        for descriptor in range(descriptors):
            with suppress(OSError):  # It is unused or no socket, or ZeroMQ has just closed it.
                inode = os.fstat(descriptor).st_ino
                if (backlog := self._measure(descriptor, inode)) is not None:
                    backlogs[inode] = backlog
                    _pause_or_resume(descriptor, inode, backlog)
        self._backlogs, self._has_paused = backlogs, any(each.is_paused for each in backlogs.values())

    def _measure(self, descriptor: int, inode: int) -> Backlog | None:
        """Return the current backlog at a descriptor, or None if it is no connection to one of the ports."""
        count = self._counts.get(b"%d" % descriptor, ReadCount())
        read, traffic = ReadCount(count.bytes, count.frames), traffic_on(descriptor)
        if (
            traffic is None
            or (port := local_port(descriptor)) not in self._ports
            or os.fstat(descriptor).st_ino != inode
        ):
            return None
        backlog = self._backlogs.get(inode) or Backlog(self._ports[port], traffic.received, read, time.monotonic())
        backlog.update(traffic.received, read, time.monotonic())
        return backlog


def _pause_or_resume(descriptor: int, inode: int, backlog: Backlog) -> None:
    if backlog.is_paused != backlog.is_over_limit:
        admit(descriptor, admitted=backlog.is_paused)
        backlog.is_paused = not backlog.is_paused
        if os.fstat(descriptor).st_ino != inode:  # Another connection has just got the descriptor.
            admit(descriptor, admitted=True)


@contextmanager
def limiting(ports: Mapping[int, int], counts: Mapping[bytes, ReadCount]) -> Iterator[None]:
    """Enforce the limit on the connections to these ports, in a thread, for the time of the block."""
    if not is_supported():
        yield
        return
    stopped = threading.Event()
    with Path("/proc/self/status").open("rb") as status:  # It stays open, because descriptors may run out.
        thread = threading.Thread(
            target=ReceiveLimit(ports, counts).run, args=(status.fileno(), stopped), name="receive limit"
        )
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()
