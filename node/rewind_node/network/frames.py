"""Message frames and routing IDs: the types that pass between the sockets and the core."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from rewind_cluster.wire import Frame

Frames = list[Frame]
OnMessage = Callable[[bytes, Frames], None]  # called with a message's routing ID and its frames
GENERATED_ROUTE_PREFIX = b"\0"  # marks a generated routing ID; a client-chosen ID could impersonate another client
BULK_SUFFIX = "#bulk"  # appended to an address to name its bulk link, a second connection for large transfers


class Caller(NamedTuple):
    """The sender of a message: the public key that the handshake has authenticated, and the host."""

    key: str = ""
    host: str = ""


ANONYMOUS = Caller()


class OnClientMessage(Protocol):
    """A handler of client messages."""

    def __call__(self, route: bytes, frames: Frames, caller: Caller = ANONYMOUS, /) -> None:
        """Handle a message. Only a node with a key passes `caller`."""
