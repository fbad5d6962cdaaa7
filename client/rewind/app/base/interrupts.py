"""Interrupts: the exceptions of signal handlers, such as Celery's soft time limit, which can come at any point.

An interrupt is an ordinary `Exception`, so `except Exception` catches it. Every such clause that blames the exception
on an event or a database, or that ignores the exception, must therefore first raise an interrupt again.

If a projection's handler or `after_commit` limits its own time with a signal, it must restore `SIG_DFL` before it ends.
The exception then counts as that function's failure.

pydantic wraps an interrupt in its own error if it lands in a field's serializer, and Python drops one in a finalizer. A
shell or notebook keeps the last traceback, which in rare cases holds a transaction or a stream's lock until
`sys.last_traceback` is replaced.
"""

import inspect
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager


def is_interrupt(error: BaseException) -> bool:
    """Return whether an exception comes from a signal handler."""
    return bool(_handler_arguments(error))


def is_callers_interrupt(error: BaseException) -> bool:
    """Return whether an application's function was interrupted, and not by a handler that it has since removed."""
    numbers = [each for each in _handler_arguments(error) if isinstance(each, int) and 0 < each < signal.NSIG]
    return any(callable(signal.getsignal(each)) for each in numbers) if numbers else is_interrupt(error)


def _handler_arguments(error: BaseException) -> tuple[object, ...]:
    """Return the arguments of the signal handler that has raised an exception, if any.

    A signal handler is recognized by the fact that one of its arguments is the frame of its caller.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__ and error.__traceback__.tb_next):
        names, rest, _, values = inspect.getargvalues(frame)
        others = values.get(rest or "")
        arguments = *map(values.get, names), *(others if type(others) is tuple else ())
        if frame.f_back and any(each is frame.f_back for each in arguments):
            return arguments
    return ()


def raise_if_interrupt(error: BaseException) -> None:
    """Raise an exception if it is an interrupt."""
    if is_interrupt(error):
        raise error


def succeeds(function: Callable[..., object], *arguments: object, **options: object) -> bool:
    """Return whether a call raises nothing. An interrupt is passed on."""
    with ignoring_errors():
        function(*arguments, **options)
        return True
    return False


@contextmanager
def ignoring_errors() -> Iterator[None]:
    """Suppress each `Exception` except an interrupt."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it is for code that may raise anything
        raise_if_interrupt(error)
