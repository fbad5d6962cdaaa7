"""A Locust user class for Rewind that does not block gevent's loop, and reports each call to Locust.

Locust has monkey-patched Python before this is imported: threads are greenlets, and locks, futures and plain sockets
yield. ZeroMQ's sockets do not, so waiting on one would stop every user of the process. The two client modules that wait
on sockets therefore get `zmq.green`. The client's I/O thread is then one more greenlet. The users of a process share
one store, as an application's threads do, so their concurrent appends are batched.
"""

import time
from collections.abc import Callable, Sequence
from typing import Any

import gevent
import gevent.monkey
import zmq.green
from locust import User, events
from locust.env import Environment

import rewind
from rewind import AppendResult, Event, NewEvent

if not gevent.monkey.is_module_patched("threading"):
    raise RuntimeError("run this with the locust command, which makes Python's threads cooperative first")
for module in (rewind.engine.thread, rewind.engine.sockets):
    module.zmq = zmq.green  # type: ignore[attr-defined]
# The loop's clock stood still during the imports. Without this update, --run-time would include them.
gevent.get_hub().loop.update_now()

TIMEOUT_S = 30.0  # longer than any failover, so that one shows as slow replies and not as failures
UNANSWERED_S = 5.0  # A call that has waited so long when its user is stopped is a failure. Others are not counted.
MS = 1000.0

_stores: dict[tuple[str, str], rewind.Store] = {}


def shared_store(servers: str, context: str = "default") -> rewind.Store:
    """Return this process's store of a context."""
    place = (servers, context)
    if place not in _stores:
        _stores[place] = rewind.connect(servers, context=context, timeout=TIMEOUT_S)
    return _stores[place]


@events.quitting.add_listener
def close_stores(**_: Any) -> None:
    """Let in-flight appends finish when Locust quits."""
    while _stores:
        _stores.popitem()[1].close()


class RewindUser(User):
    """A user of the cluster at `--host HOST:PORT,…`. Its calls are requests to Locust, failed ones too.

    `name` is what Locust counts a call under: give one name to all streams of a kind.
    """

    abstract = True
    rewind_context = "default"

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        assert self.host is not None, "give the cluster's address: --host 127.0.0.1:7070"
        self.store = shared_store(self.host, self.rewind_context)

    def append(
        self, name: str, stream: str, new: NewEvent | Sequence[NewEvent], expected: int = rewind.ANY
    ) -> AppendResult:
        """Append to a stream."""
        batch = [new] if isinstance(new, NewEvent) else list(new)
        size = sum(len(event.data) for event in batch)
        return self._measure("append", name, lambda: self.store.append(stream, batch, expected), lambda _: size)

    def read(self, name: str, stream: str, after: int = 0) -> list[Event]:
        """Read a stream."""
        return self._measure(
            "read",
            name,
            lambda: list(self.store.read(stream, after=after)),
            lambda found: sum(len(event.data) for event in found),
        )

    def _measure[Answer](
        self, kind: str, name: str, call: Callable[[], Answer], size: Callable[[Answer], int]
    ) -> Answer:
        """Make a call and report its outcome to Locust. An error is raised again, which ends the task."""
        began_s = time.perf_counter()

        def report(failure: Exception | None, length: int = 0) -> None:
            self.environment.events.request.fire(
                request_type=kind,
                name=name,
                response_time=(time.perf_counter() - began_s) * MS,
                response_length=length,
                exception=failure,
                context=self.context(),
            )

        try:
            answer = call()
        except gevent.GreenletExit:
            if time.perf_counter() - began_s >= UNANSWERED_S:
                report(TimeoutError("unanswered when its user was stopped"))
            raise
        except Exception as error:
            report(error)
            raise
        report(None, size(answer))
        return answer
