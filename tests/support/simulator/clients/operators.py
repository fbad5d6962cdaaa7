"""Operator commands on consumer groups: replay, discard and reset, sent through a client core as the CLI does."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from rewind.calls.group_admin import GroupAdmin, replay_parked, reset_group
from rewind.calls.steps import Steps
from rewind.core.base.requests import Call
from rewind.core.feed import NOW
from rewind.errors import RewindError
from simulator.clients.group_operations import TIMEOUT_MS
from simulator.plan import Operation

if TYPE_CHECKING:
    from simulator.clients.applications import Application


class _Admin(GroupAdmin):
    """A call whose timeouts do not depend on the real clock."""

    _left_us = TIMEOUT_MS * 1000


def _run(application: "Application", steps: Steps[Any], note: Callable[[object], None], results: Any = None) -> None:
    """Run steps that each yield a mapping of requests, up to the first error. `note` gets that, or else None."""
    try:
        requests = steps.send(results)
        while not requests:
            requests = steps.send({})
    except (StopIteration, RewindError) as end:
        note(None if isinstance(end, StopIteration) else end)
        return
    found: dict[int, Any] = {}

    def ended(key: int, call: Call) -> None:
        if call.error is not None:
            note(call.error)
            return
        found[key] = call.result
        if len(found) == len(requests):
            _run(application, steps, note, found)

    for key, request in requests.items():
        application.start(request, partial(ended, key))


def operate(application: "Application", operation: Operation) -> None:
    """Do an operation in all partitions of its context; no answer is waited for."""
    arguments = operation.arguments
    calls, name, timeout_us = (
        application.calls[arguments["context"]],
        arguments["group"],
        arguments["timeout_ms"] * 1000,
    )
    origin, what = calls.origin, arguments["what"]

    def note(error: object) -> None:
        application.world.note("operated", operation=operation.number, what=what, error=str(error))

    if not arguments.get("skip", True):
        _run(application, _Admin(calls, None).move(name, NOW, skip=False), note)
        return
    for partition in calls.partitions:
        if what == "reset":
            known = application.everybody.positions.get((origin.context, partition), 0)
            checkpoint = known * arguments["share"] // 100
            request = reset_group(origin, partition, name, timeout_us, checkpoint=checkpoint)
        else:
            discard = what == "discard"
            request = replay_parked(origin, partition, name, timeout_us, positions=None, discard=discard)
        application.start(request, lambda call: note(call.error))
