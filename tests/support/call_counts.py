"""Counting the calls that a thread makes from Python, as a measure of work that the machine's speed does not change."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any


@contextmanager
def _profiling(profile: Callable[..., object] | None) -> Iterator[None]:
    earlier = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(earlier)


@contextmanager
def counting_calls() -> Iterator[list[str]]:
    """Yield a list that gets an item for each call."""
    calls: list[str] = []
    with _profiling(lambda _frame, event, _argument: event.endswith("call") and calls.append(event)):
        yield calls


def uncounted(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function whose own calls are not counted."""

    @wraps(function)
    def call(*arguments: object) -> Any:
        with _profiling(None):
            return function(*arguments)

    return call
