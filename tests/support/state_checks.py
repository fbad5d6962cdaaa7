"""Calls of the `check()` methods, in which the product's classes assert how their fields must agree.

`planted` turns them off, so that a bug runs on until the checker of histories has to find what users would see.
"""

from collections.abc import Iterable
from typing import Protocol

from rewind.core.core import Core

ENABLED = True


class Checked(Protocol):
    def check(self) -> None: ...


def check_all(objects: Iterable[Checked]) -> None:
    """Assert the invariants of each object."""
    if ENABLED:
        for each in objects:
            each.check()


def check_client(core: Core) -> None:
    """Assert the invariants of a client's shared feeds and claims."""
    check_all(core.subscriptions._fanout.shared_feeds.values())
    for deliveries in core.groups.members:
        check_all(deliveries.claims.values())
