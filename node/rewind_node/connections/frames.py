"""Message frames and routing IDs: the types that pass between the sockets and the core."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from rewind_cluster.wire import Frame

Frames = list[Frame]
OnMessage = Callable[[bytes, Frames], None]  # takes the route that a message came by, and its frames
GENERATED_ROUTE_PREFIX = b"\0"  # prefix of a generated routing ID; one that a client chose could be another's
BULK_SUFFIX = "#bulk"  # after an address: a second connection to it, which may be busy with one message for minutes


class Caller(NamedTuple):
    """The sender of a message: the public key that the handshake has authenticated, and the host."""

    key: str = ""
    host: str = ""


ANONYMOUS = Caller()


class OnClientMessage(Protocol):
    """A handler of client messages."""

    def __call__(self, route: bytes, frames: Frames, caller: Caller = ANONYMOUS, /) -> None:
        """Handle a message. Only a node with a key passes `caller`."""
