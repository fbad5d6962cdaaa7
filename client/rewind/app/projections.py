"""`Projection` and `AsyncProjection`: read models that are built from decoded events."""

import inspect
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from typing import Any, Generic, TypeVar

from rewind.aio.store import AsyncStore
from rewind.app.background import InTask, InThread
from rewind.app.codec import Codec, Erased, Tombstone
from rewind.app.runner import ProjectionFailed, Runner
from rewind.app.runtimes import Asyncio, Blocking, Runtime, resolve, run_blocking
from rewind.arguments import check_flag, check_prefix, check_types
from rewind.blocking.store import Store
from rewind.errors import InvalidArgument
from rewind.events import TOMBSTONE_TYPES, Event
from rewind_cluster.names import shown

T = TypeVar("T")
E = TypeVar("E")

BATCH_EVENTS = 500  # enough to make a commit's cost small, and few enough to hold its locks briefly


class Projection(InThread, Generic[T, E]):
    """Keeps a read model. Each event takes effect once, however many processes run it. `with` runs it in a thread.

    `name`: that of its checkpoint. `begin()` returns a transaction as a context manager. `apply(tx, value, event)`
    changes the read model, and must not commit. `prefix` and `ordered` are those of `subscribe`. `batch`: the most
    events in a transaction. `skip_unknown`: leave out the types that the codec lacks, instead of failing at them.

    A failed event and errors of the database are logged, kept in `error`, and retried. No event is skipped.
    """

    _runner: Runner

    def __init__(
        self,
        store: Store,
        name: str,
        codec: Codec[E],
        begin: Callable[[], AbstractContextManager[T]],
        apply: Callable[[T, E | Erased | Tombstone, Event], object],
        *,
        prefix: str = "",
        ordered: bool = False,
        batch: int = BATCH_EVENTS,
        skip_unknown: bool = False,
    ) -> None:
        selection = _selection(codec, prefix, ordered, skip_unknown)
        super().__init__(_Projector(Blocking(store), name, codec, begin, apply, batch, selection))

    def catch_up(self) -> None:
        """Apply all events that exist now, and return. It retries nothing, but raises `ProjectionFailed`."""
        run_blocking(self._runner.catch_up())

    def wait_for(self, token: str | None, *, timeout: float = 10.0) -> None:
        """Wait until the read model includes the write or read with this token, whichever process runs it.

        Raises `DeadlineExceeded`, with `error` as its cause, or the permanent error that has ended the projection.
        """
        run_blocking(self._runner.wait_for(token, timeout))

    def rebuild(self, clear: Callable[[T], object] | None = None) -> None:
        """Call `clear(tx)` and reset the checkpoint, atomically. Runners start over within about a second.

        A `Memory` needs no `clear`, because it gets a new model.
        """
        run_blocking(self._runner.rebuild(clear))


class AsyncProjection(InTask, Generic[T, E]):
    """`Projection` for asyncio. `begin`, `apply` and `clear` may be asynchronous. `async with` runs it in a task."""

    _runner: Runner

    def __init__(
        self,
        store: AsyncStore,
        name: str,
        codec: Codec[E],
        begin: Callable[[], AbstractAsyncContextManager[T]] | Callable[[], AbstractContextManager[T]],
        apply: Callable[[T, E | Erased | Tombstone, Event], object],
        *,
        prefix: str = "",
        ordered: bool = False,
        batch: int = BATCH_EVENTS,
        skip_unknown: bool = False,
    ) -> None:
        selection = _selection(codec, prefix, ordered, skip_unknown)
        super().__init__(_Projector(Asyncio(store), name, codec, begin, apply, batch, selection))

    async def catch_up(self) -> None:
        """Apply all events that exist now, and return. It retries nothing, but raises `ProjectionFailed`."""
        await self._runner.catch_up()

    async def wait_for(self, token: str | None, *, timeout: float = 10.0) -> None:
        """See `Projection.wait_for`."""
        await self._runner.wait_for(token, timeout)

    async def rebuild(self, clear: Callable[[T], object] | None = None) -> None:
        """See `Projection.rebuild`."""
        await self._runner.rebuild(clear)


def _selection(codec: object, prefix: str, ordered: bool, skip_unknown: bool) -> dict[str, object]:
    if not isinstance(codec, Codec):
        raise InvalidArgument("codec is not a Codec: give Codec(A | B)")
    types = sorted([*codec.types, *TOMBSTONE_TYPES]) if check_flag("skip_unknown", skip_unknown) else None
    return {"prefix": check_prefix(prefix), "ordered": check_flag("ordered", ordered), "types": check_types(types)}


class _Projector(Runner):
    def __init__(
        self,
        runtime: Runtime,
        name: object,
        codec: Codec[Any],
        begin: object,
        apply: object,
        batch: int,
        selection: dict[str, object],
    ) -> None:
        if not isinstance(name, str) or not name or not name.isprintable():
            raise InvalidArgument(f"name {shown(name)} is not the name of a projection: give a printable text")
        if type(batch) is not int or batch < 1:
            raise InvalidArgument(f"batch {shown(batch)} is not a number of events: give 1 or more")
        if not callable(apply) or inspect.isgeneratorfunction(apply) or inspect.isasyncgenfunction(apply):
            raise InvalidArgument("apply must be a function without `yield`: give apply(tx, value, event)")
        if isinstance(runtime, Blocking) and inspect.iscoroutinefunction(apply):
            raise InvalidArgument("apply is asynchronous: use AsyncProjection")
        super().__init__(runtime, name, begin, batch, **selection)
        self._codec = codec
        self._handler: Callable[[Any, Any, Event], object] = apply

    async def _apply(self, tx: Any, events: Sequence[Event]) -> None:
        # A session of SQLAlchemy's ORM would otherwise report one event's error at a later event, or at the commit.
        flush = getattr(tx, "flush", None) if self._checkpoint.can_roll_back else None
        for event in events:
            try:
                if (value := self._codec.decode(event)) is not None:
                    if type(value) is Tombstone and event.erased:
                        value = await self._reconstruct(event)
                    await resolve(self._handler(tx, value, event))
                    if flush:
                        await resolve(flush())
            except Exception as error:
                raise ProjectionFailed(self.name, event) from error

    async def _reconstruct(self, tombstone: Event) -> Tombstone:
        """Ask the stream what a tombstone covers, because a later erasure has removed the tombstone's own data."""
        read = partial(self._runtime.store.read, tombstone.stream, after=None, before=tombstone.version)
        if tombstone.type == "$erased":
            erased: set[int] = set()
            await self._runtime.consume(read(), lambda event: erased.add(event.version) if event.erased else None)
            return Tombstone(tombstone.type, erased)
        first: list[Event] = []
        await self._runtime.consume(read(limit=1), first.append)
        return Tombstone(tombstone.type, range(1, first[0].version if first else tombstone.version))
