"""Waiting for a condition on the real clock. A simulated cluster has its own `until`, which advances its time.

Programs that the tests start import this module too, so it uses only the standard library.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator

LIMIT_S = 90.0  # generous, because other tests and programs share the machine
POLL_S = 0.02
POLL_MAX_S = 0.15  # A long wait backs off to this, because many conditions ask a node for its status.

Description = str | Callable[[], str] | None


def until[T](
    condition: Callable[[], T],
    description: Description = None,
    *,
    limit_s: float = LIMIT_S,
    poll_s: float | None = None,
    meanwhile: Callable[[], object] | None = None,
) -> T:
    """Return the first true result of `condition`, or fail after `limit_s`.

    `description` completes the message "waiting until …", and defaults to the condition's source. A function is called
    at the timeout, so it can report the last state. `poll_s` is a fixed pause between two checks. `meanwhile` runs
    instead of the pause, and should block briefly.
    """
    pauses = _pauses(condition, description, limit_s, poll_s)
    while not (result := condition()):
        pause_s = next(pauses)
        if meanwhile:
            meanwhile()
        else:
            time.sleep(pause_s)
    return result


async def until_async[T](
    condition: Callable[[], T],
    description: Description = None,
    *,
    limit_s: float = LIMIT_S,
    poll_s: float | None = None,
) -> T:
    """Wait as `until` does, while the event loop runs other tasks."""
    pauses = _pauses(condition, description, limit_s, poll_s)
    while not (result := condition()):  # noqa: ASYNC110 - no event signals an arbitrary condition
        await asyncio.sleep(next(pauses))
    return result


def _pauses(
    condition: Callable[[], object], description: Description, limit_s: float, poll_s: float | None
) -> Iterator[float]:
    """Yield the length of each pause, and fail once the limit has passed."""
    started_s = time.monotonic()
    while (waited_s := time.monotonic() - started_s) < limit_s:
        yield min(max(POLL_S, waited_s / 10), POLL_MAX_S) if poll_s is None else poll_s
    text = description() if callable(description) else description or _source(condition)
    raise AssertionError(f"timed out after {limit_s:g} s waiting until {text}")


def _source(condition: Callable[[], object]) -> str:
    try:
        return f"this holds: {inspect.getsource(condition).strip()}"
    except OSError, TypeError:  # a built-in, a `partial`, or code without a file
        return f"this holds: {condition!r}"
