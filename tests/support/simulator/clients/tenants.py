"""A context that applications open, use and delete again and again, as a service does with a tenant's.

An application keeps using the context that it has opened until it learns that it is gone. So appends and reads race
with the deletion, and with the creation of another context of the same name.
"""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Any

from histories.history import ContextDone, ContextEvent

from rewind.core.base import request_types
from rewind.core.base.requests import Call
from rewind.errors import ContextNotFound
from simulator.clients.operations import FIRST_US, TENANT, Drawn, draw_timeout_ms
from simulator.plan import Operation, Shape

if TYPE_CHECKING:
    from rewind.events import Context
    from simulator.clients.applications import Application

TENANT_CHANCE = 0.5
OPERATIONS = (8, 20)
KINDS = {"append": 6, "read": 2, "delete": 2}
STREAMS = ("invoice-1", "invoice-2")
OPENING_TIMEOUT_US = 3_000_000


def draw_tenant_operations(random: Random, shape: Shape) -> list[Drawn]:
    """Return what a run does with the tenant's context, which may be nothing."""
    count = random.randint(*OPERATIONS) if random.random() < TENANT_CHANCE else 0
    drawn = []
    for kind in random.choices(list(KINDS), list(KINDS.values()), k=count):
        arguments: dict[str, Any] = {"context": TENANT, "timeout_ms": draw_timeout_ms(random)}
        stream = random.choice(STREAMS)
        if kind == "append":
            arguments |= {"parts": [[stream, 1, random.choice(("any", "known"))]], "again": 0, "padding_bytes": 0}
        elif kind == "read":
            arguments |= {"stream": stream, "consistency": "linearizable", "token": "none"}
            arguments |= {"after": 0, "limit": None, "reverse": False}
        drawn.append((random.randint(FIRST_US, shape.duration_us), random.randrange(shape.clients), kind, arguments))
    return drawn


class Tenant:
    """One application's use of the tenant's context."""

    def __init__(self, application: "Application") -> None:
        self.context: Context | None = None  # the one that it opened last
        self._application = application

    def open(self, then: Callable[[], None]) -> None:
        """Create the context or find it, and go on if that succeeds."""
        application = self._application
        begun_us = application.world.now_us

        def ended(call: Call) -> None:
            if call.error is None:
                self.context = call.result
                self._record(call.result.number, begun_us, ContextEvent.OPENED)
                application.use(TENANT, call.result)
                application.everybody.tenants[call.result.number] = call.result
                then()

        application.start(request_types.create_context(TENANT, OPENING_TIMEOUT_US, ordered=False), ended)

    def delete(self, operation: Operation) -> None:
        """Delete the context that this application has open, which another may have deleted before."""
        context, begun_us = self.context, self._application.world.now_us
        assert context is not None
        self._record(context.number, begun_us, ContextEvent.MAYBE_DELETED)

        def ended(call: Call) -> None:
            if call.error is None:
                self._record(context.number, begun_us, ContextEvent.DELETED)

        self._application.start(request_types.delete_context(context, operation.arguments["timeout_ms"] * 1000), ended)

    def note_error(self, context: int, error: Exception | None) -> None:
        """Record that a call has found a context missing; the next operation opens its name again."""
        if isinstance(error, ContextNotFound):
            self._record(context, self._application.world.now_us, ContextEvent.MISSING)
            if self.context is not None and self.context.number == context:
                self._application.calls.pop(TENANT, None)

    def _record(self, context: int, begun_us: int, event: ContextEvent) -> None:
        recorder, now_us = self._application.recorder, self._application.world.now_us
        recorder.used_context(ContextDone(recorder.client, 0, context, 0, begun_us, now_us, TENANT, event))
