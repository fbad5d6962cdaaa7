"""Message frames and routing IDs: the types that pass between the sockets and the core."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from rewind_cluster.wire import Frame

Frames = list[Frame]
OnMessage = Callable[[bytes, Frames], None]  # takes the route that a message came by, and its frames
DRAWN_ROUTE = b"\0"  # what a routing ID begins with that a ROUTER has drawn; one that was set could be another's
BULK_SUFFIX = "#bulk"  # after an address: a second connection to it, which may be busy with one message for minutes


class Caller(NamedTuple):
    """Who has sent a message, as the sockets know it: the public key that the handshake has proved, and the host."""

    key: str = ""
    host: str = ""


ANYBODY = Caller()


class OnClientMessage(Protocol):
    """What takes a client's message."""

    def __call__(self, route: bytes, frames: Frames, caller: Caller = ANYBODY, /) -> None:
        """Take it. Only a node with a key asks who the caller is."""
