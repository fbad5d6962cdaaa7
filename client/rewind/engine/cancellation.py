"""Cleanups that finish however often their task is cancelled, and then raise the cancellation.

asyncio cancels a task once. anyio, on which Starlette runs, cancels every further `await` in a cancelled scope, so a
plain `await` in a `finally` or an `__aexit__` would end at once.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from typing import Any

from rewind.engine.clock import call_later

# A task gets this long to end before it is cancelled, or cancelled again. A group waits as long for events in flight.
GRACE_US = 5_000_000


async def wait_until(is_done: Callable[[], bool], changed: asyncio.Event, limit_us: int | None = None) -> None:
    """Wait until a condition holds or the limit has passed, and only then raise a cancellation that came meanwhile."""
    has_expired = False
    cancellation: asyncio.CancelledError | None = None

    def expire() -> None:
        nonlocal has_expired
        has_expired = True
        changed.set()

    timer = None if limit_us is None else call_later(asyncio.get_running_loop(), limit_us, expire)
    try:
        while not (has_expired or is_done()):
            changed.clear()
            try:
                await changed.wait()
            except asyncio.CancelledError as error:
                # anyio's cancellations have a message, and end at their scope. One without must reach the whole task.
                cancellation = cancellation if cancellation and error.args else error
    finally:
        if timer is not None:
            timer.cancel()
    if cancellation:
        raise cancellation


async def wait_for_all(futures: Collection[asyncio.Future[Any]], limit_us: int | None = None) -> None:
    """Do what `wait_until` does, until the futures are done. It neither cancels them nor raises their errors."""
    pending, changed = {future for future in futures if not future.done()}, asyncio.Event()

    def note(future: asyncio.Future[Any]) -> None:
        pending.discard(future)
        changed.set()

    for future in pending:
        future.add_done_callback(note)
    await wait_until(lambda: not pending, changed, limit_us)


async def result_of[T](future: asyncio.Future[T]) -> T:
    """Return the result of a future. A cancellation waits for it."""
    future.add_done_callback(_ignore_error)
    await wait_for_all([future])
    return future.result()


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel the tasks, and wait for their cleanups. Only one that takes longer than `GRACE_US` is cancelled again."""
    for task in tasks:
        task.add_done_callback(_ignore_error)
    cancellation = None
    while pending := [task for task in tasks if task.cancel()]:
        try:
            await wait_for_all(pending, GRACE_US)
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation:
        raise cancellation


async def in_own_task[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that gets repeated cancellations as one, so that the cleanups of database drivers finish too."""
    task = asyncio.create_task(coroutine)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        await cancel_all([task])
        raise
    try:
        return task.result()
    finally:
        del task  # avoids a reference cycle through the error's traceback


def _ignore_error(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an error that a cancellation has made irrelevant."""
    if not future.cancelled():
        future.exception()
