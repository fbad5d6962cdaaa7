"""Reading a checkpoint in Django's database from asyncio, as views do under ASGI."""

from contextlib import AbstractAsyncContextManager
from functools import partial
from importlib import import_module
from typing import NoReturn

from rewind.app.base.runtimes import Runtime, run_blocking
from rewind.app.base.time_limits import TimeLimits
from rewind.app.projections.checkpoints.base import LOCK_WAIT_S, Checkpoint, Clear, Update
from rewind.app.projections.checkpoints.django_orm import DjangoCheckpoint
from rewind.errors import InvalidArgument


class AsyncDjangoCheckpoint(Checkpoint):
    """Reads a `DjangoCheckpoint` from the thread that has the request's connection, as Django's own `aget` does."""

    def __init__(self, runtime: Runtime, blocking: DjangoCheckpoint) -> None:
        super().__init__(runtime, None, blocking.name, "")
        self._blocking = blocking
        self._limits = TimeLimits(None)

    @property
    def is_bound_to_thread(self) -> bool:
        """False, because an asynchronous view has no transaction, so that all can share their reads."""
        return False

    async def read_within(self, timeout_s: float) -> str | None:
        """Return the committed checkpoint, and leave the request's thread in time even if the database hangs."""
        stored: str | None = await import_module("asgiref.sync").sync_to_async(self._read)(timeout_s)
        return stored

    def _read(self, timeout_s: float) -> str | None:
        read = partial(self._blocking.read_within, timeout_s)
        is_bound = self._blocking.is_bound_to_thread
        return run_blocking(read() if is_bound else self._limits.run(read, timeout_s, "the database"))

    async def read_stored(self, wait_s: float = LOCK_WAIT_S) -> NoReturn:  # noqa: ARG002
        """Refuse, because only a runner needs the timestamps."""
        _refuse()

    def update(self) -> AbstractAsyncContextManager[Update]:
        """Refuse to write."""
        _refuse()

    async def reset(self, clear: Clear) -> NoReturn:  # noqa: ARG002
        """Refuse to write."""
        _refuse()


def _refuse() -> NoReturn:
    raise InvalidArgument(
        "Django has no asynchronous transactions, so its AsyncProjection has only wait_for, changes and lag: to run or "
        "rebuild it, use Projection"
    )
