"""The choice of the IP address at which a node dials another: the addresses of a name are tried in turn."""

import time
from dataclasses import dataclass

from rewind_cluster.resolver import Resolver
from rewind_node.config import addresses

AGAIN_S = 0.5  # between lookups of a name that is not reached: a container comes back under another address
TURN_S = 2.0  # for one of a name's addresses to be reached, before the next is tried


@dataclass(slots=True)
class _Turn:
    number: int = 0
    ends_s: float | None = None


class EndpointPicker:
    """The endpoints of the addresses that a node dials."""

    def __init__(self) -> None:
        self._resolver = Resolver(AGAIN_S)
        self._turns: dict[str, _Turn] = {}

    def endpoint(self, address: str) -> str | None:
        """Return at once what to dial for an address, None while nothing is known. Ask until it is reached."""
        if not _is_named(address):
            return address
        endpoints = self._resolver.resolve(address).endpoints
        turn = self._turns.setdefault(address, _Turn())
        now_s = time.monotonic()
        if turn.ends_s is None or not endpoints:
            turn.ends_s = now_s + TURN_S
        elif now_s >= turn.ends_s:
            turn.number, turn.ends_s = turn.number + 1, now_s + TURN_S
        return endpoints[turn.number % len(endpoints)] if endpoints else None

    def reached(self, address: str) -> None:
        """Record that a name's current endpoint has answered, so that it is not rotated out."""
        if address in self._turns:
            self._turns[address].ends_s = None

    def keep(self, wanted: set[str]) -> None:
        """Forget all other addresses."""
        for address in self._turns.keys() - wanted:
            del self._turns[address]
            self._resolver.forget(address)


def _is_named(address: str) -> bool:
    """Return whether an address is well formed and has a host's name in it."""
    try:
        host, _ = addresses.split(addresses.dialled(address))
    except ValueError:
        return False
    return ":" not in host and not host.replace(".", "").isdigit()
