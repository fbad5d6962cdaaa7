"""The real blocking `Store` on a simulated world: whenever a call waits, simulated time passes."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from node_cores.small_world import SmallWorld
from rewind.blocking.store import Store
from rewind.core.base.requests import Call
from rewind.engine import clock
from rewind.engine.ownership import OwnedEngine
from rewind.engine.thread import Engine
from rewind.urls import Target

POLL_US = 100  # A wait lasts at most this much longer than its call.
TIMEOUT_US = 10_000_000


@dataclass(slots=True)
class _Reply:
    request: Call
    done: bool = False


class _SimulatedEngine(Engine):
    """An engine without a thread, whose core is that of the world's first client."""

    def __init__(self, world: SmallWorld) -> None:
        OwnedEngine.__init__(self)
        self._world, self._machine = world, world.clients[0]
        self.core, self._thread_id = self._machine.core, 0

    def prefetch(self, request: Call) -> Any:
        reply = _Reply(request)
        self._machine.on_done(request, lambda _: setattr(reply, "done", True))
        self._machine.start(request)
        return reply

    def wait(self, reply: Any) -> Any:
        self._world.until(lambda: reply.done, poll_us=POLL_US)
        if reply.request.error is not None:
            raise reply.request.error
        return reply.request.result

    def execute(self, call: Call) -> Any:
        return self.wait(self.prefetch(call))

    def run_in_core(self, callback: Callable[[int], None]) -> None:
        self._machine.tell(callback)

    def register_consumer(self, _consumer: object, begin: Callable[[int], None]) -> None:
        self._machine.tell(begin)

    def check_admitted(self, *_: object) -> None:
        """Admit every subscription."""

    def close(self, *_: object) -> None:
        """Leave the core running, for the next store."""
        self._closed_reason = "the client is closed"

    forget = close


def _set_clock(now_ns: Callable[[], int]) -> None:
    """Replace the client's clock in each module that has imported it."""
    for name, module in list(sys.modules.items()):
        if name.startswith("rewind.") and "now_ns" in vars(module):
            vars(module)["now_ns"] = now_ns


@contextmanager
def simulated_store(world: SmallWorld) -> Iterator[Store]:
    """Yield a store of the default context. All stores that are made within the block use the world and its clock.

    Calls that return a future or wait for a thread do not work. A subscription must be polled without a timeout.
    """
    with ExitStack() as stack:
        stack.callback(_set_clock, clock.now_ns)
        _set_clock(lambda: world.clients[0].monotonic_us * 1000)
        stack.enter_context(patch("rewind.blocking.store.Engine", lambda *_: _SimulatedEngine(world)))
        store = stack.enter_context(Store(Target((), "default", TIMEOUT_US)))
        store.open_context()
        yield store
