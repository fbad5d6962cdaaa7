"""The runtime of a backup: the interface to sockets, repository, clocks and randomness.

Backup logic is written as generators, called *steps*. They start work through a `Runtime`, and yield its future when
they need the result. The driver resumes them once that future is done. So a simulator or a test decides the order of
everything, and can stop a run at any step.
"""

from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

from rewind.core.base.requests import Request

type BackupSteps[T] = Generator[Future[Any], None, T]


class Runtime(Protocol):
    """The I/O and the clocks of the machine that runs a backup."""

    def send(self, request: Request) -> Future[Any]:
        """Start a request to the cluster."""

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Start a function that uses the repository."""

    def wall_us(self) -> int:
        """Return this machine's wall clock, which may be wrong."""

    def monotonic_us(self) -> int:
        """Return this machine's monotonic clock."""

    def random_bytes(self, count: int) -> bytes:
        """Return unpredictable bytes."""


class Progress(NamedTuple):
    """The state of long work. `done` and `total` count entries or bytes; `size` is the number of bytes so far."""

    action: str
    done: int
    total: int
    size: int


OnProgress = Callable[[Progress], BackupSteps[None]]  # It is a generator, so it can do I/O, such as a backup increment.


def wait[T](future: Future[T]) -> BackupSteps[T]:
    """Wait for a future, and return its result or raise its error."""
    yield future
    return future.result()


def drive[T](steps: BackupSteps[T]) -> T:
    """Run steps to their end in this thread, and return their result."""
    try:
        while True:
            next(steps).exception()  # This blocks until the future is done. The steps raise its error.
    except StopIteration as stop:
        result: T = stop.value
        return result
