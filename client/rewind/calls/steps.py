"""Steps: a call of several round trips, written once as a generator, and its driver for each of the two engines.

A step yields one call, and is sent its result. Or it yields a mapping of requests, which run concurrently, and is sent
their results under the same keys. An error is thrown into the generator.
"""

from collections.abc import Generator, Mapping
from typing import Any

from rewind.core.base.requests import Call, Request
from rewind.engine.loop import LoopEngine
from rewind.engine.thread import Engine
from rewind.errors import RewindError

type Steps[T] = Generator[Call | Mapping[int, Request], Any, T]


def run_steps[T](steps: Steps[T], engine: Engine) -> T:
    """Run steps to their end on a blocking engine."""
    try:
        step = next(steps)
        while True:
            try:
                result = engine.execute(step) if isinstance(step, Call) else engine.execute_all(step)
            except RewindError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        value: T = end.value
        return value


async def run_steps_async[T](steps: Steps[T], engine: LoopEngine) -> T:
    """Run steps to their end on an asyncio engine."""
    try:
        step = next(steps)
        while True:
            try:
                result = await (engine.execute(step) if isinstance(step, Call) else engine.execute_all(step))
            except RewindError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        value: T = end.value
        return value
