"""A steady, recorded append load from the asyncio client. It supplies the history for the checker."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from uuid import uuid4

from waiting import until_async

import rewind
from real_nodes.recorded import Record, RecordedAsyncStore
from rewind import NewEvent

WAIT_MAX_S = 90.0
POLL_S = 0.005
DATA = bytes(range(256))
READ_EVERY = 16  # appends to a stream; reads are checked too


class AppendLoad:
    """Workers that append one event after the other, each to streams of its own, every fourth one with `expected`."""

    def __init__(
        self, store: RecordedAsyncStore, record: Record, workers: int, timeout_s: float, data: bytes, pause_s: float
    ) -> None:
        self._store = store
        self._timeout_s = timeout_s
        self._data = data
        self._pause_s = pause_s
        self._stopping = False
        self.record = record
        self.tasks = [asyncio.create_task(self._work(number)) for number in range(workers)]

    async def _work(self, number: int) -> None:
        while not self._stopping:
            await self._fill(f"load-{number}-{uuid4().hex[:8]}", expects=number % 4 == 1)

    async def _fill(self, stream: str, *, expects: bool) -> None:
        """Append to one stream until stopped, or until an unknown outcome makes its version unknown."""
        version = 0
        while not self._stopping:
            if self._pause_s:
                await asyncio.sleep(self._pause_s)
            event = NewEvent("Happened", self._data)
            expected = version if expects else rewind.ANY
            try:
                result = await self._store.append(stream, event, expected, timeout_s=self._timeout_s)
            except rewind.OutcomeUnknown:
                return
            except rewind.Unavailable, rewind.Overloaded, rewind.StorageFull:
                continue
            assert result.version == version + 1, f"{stream} was at {version}, the append says {result.version}"
            version = result.version
            if version % READ_EVERY == 1:
                with suppress(rewind.DeadlineExceeded):
                    await self._store.read(stream, after=version - 1, timeout_s=self._timeout_s)

    async def go_on(self, count: int) -> None:
        """Wait until `count` more appends have been acknowledged."""
        goal = self.record.acknowledged + count
        await self.until(lambda: self.record.acknowledged >= goal, f"{count} more appends are acknowledged")

    async def until(self, condition: Callable[[], bool], complaint: str) -> None:
        """Wait until a condition holds while the load goes on; fail if a worker does, or if it never holds."""
        await until_async(
            lambda: condition() or self._raise_worker_error(),
            lambda: f"{complaint}; {self._newest_refusal()}",
            poll_s=POLL_S,
        )

    def _raise_worker_error(self) -> None:
        for task in self.tasks:
            if task.done():
                task.result()

    def _newest_refusal(self) -> str:
        failures = self.record.failures
        return f"{type(failures[-1]).__name__}: {failures[-1]}" if failures else "none was refused"

    async def stop(self) -> None:
        """Let each worker finish its append, and raise any unexpected error."""
        self._stopping = True
        await asyncio.gather(*self.tasks)


@asynccontextmanager
async def append_load(
    url: str, record: Record, workers: int = 32, timeout_s: float = 30.0, data: bytes = DATA, pause_s: float = 0.0
) -> AsyncIterator[AppendLoad]:
    """Append to a cluster while the context lasts; each worker pauses for `pause_s` between two appends."""
    async with rewind.connect_async(url, timeout=WAIT_MAX_S) as store:
        load = AppendLoad(await RecordedAsyncStore.open(store, record), record, workers, timeout_s, data, pause_s)
        try:
            yield load
            await load.stop()
        finally:
            for task in load.tasks:
                task.cancel()
            await asyncio.gather(*load.tasks, return_exceptions=True)
