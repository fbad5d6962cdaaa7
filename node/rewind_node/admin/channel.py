"""The node's end of the socket pair on which its HTTP process sends lookups.

In both directions each message is prefixed with its length (4 bytes, big-endian). Nothing here blocks or raises: if the
process stops reading, replies are dropped and its lookups time out.
"""

import socket
from contextlib import suppress
from struct import Struct

LENGTH = Struct(">I")
SEND_FLAGS = getattr(socket, "MSG_NOSIGNAL", 0)  # macOS may lack it, and Python ignores SIGPIPE anyway.
RECEIVED_BYTES_MAX = 64 * 1024  # Bytes per read.
# This has room for more than one event of the largest size for each concurrent request.
UNSENT_BYTES_MAX = 16 * 1024 * 1024


class Channel:
    """The channel to the current HTTP process. It is reopened for each new process."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._received = bytearray()
        self._unsent = bytearray()

    def open(self) -> socket.socket:
        """Reset the channel, and return the socket for a process that is about to start."""
        self.close()
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        return other

    def close(self) -> None:
        """Close the socket and discard all buffered data."""
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._received.clear()
        self._unsent.clear()

    def send(self, packed: bytes) -> None:
        """Send a message. Later calls flush what the socket does not accept at once."""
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
                del self._unsent[: self._socket.send(self._unsent, SEND_FLAGS)]
