"""The node's end of the pair of sockets on which its HTTP process asks for lookups.

In both directions a message is its length, 4 bytes, big-endian, and so many bytes. Nothing here blocks or raises: what
a process does not take is dropped, and who waits for it gives up after a while.
"""

import socket
from contextlib import suppress
from struct import Struct

LENGTH = Struct(">I")
RECEIVED_BYTES_MAX = 64 * 1024  # at a time
UNSENT_BYTES_MAX = 16 * 1024 * 1024  # the largest event for each request that the process takes at once, and to spare


class Channel:
    """Messages to and from one HTTP process after the other."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._received = bytearray()
        self._unsent = bytearray()

    def open(self) -> socket.socket:
        """Begin anew, and return the end for a process that is about to start."""
        self.close()
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        return other

    def close(self) -> None:
        """Forget the process, and all that is on its way."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._received.clear()
        self._unsent.clear()

    def send(self, packed: bytes) -> None:
        """Send a message; what the socket does not take at once follows with later calls."""
        if len(self._unsent) < UNSENT_BYTES_MAX:
            self._unsent += LENGTH.pack(len(packed)) + packed
        self._flush()

    def receive(self) -> list[bytes]:
        """Return the messages that have arrived in full."""
        self._flush()
        if self._socket is not None:
            with suppress(OSError):
                self._received += self._socket.recv(RECEIVED_BYTES_MAX)
        messages = []
        while len(self._received) >= LENGTH.size:
            end = LENGTH.size + LENGTH.unpack_from(self._received)[0]
            if len(self._received) < end:
                break
            messages.append(bytes(self._received[LENGTH.size : end]))
            del self._received[:end]
        return messages

    def _flush(self) -> None:
        if self._socket is not None and self._unsent:
            with suppress(OSError):
                del self._unsent[: self._socket.send(self._unsent, socket.MSG_NOSIGNAL)]
