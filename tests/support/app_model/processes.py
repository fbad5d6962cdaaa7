"""Stand-ins for the application's processes: each has a store of its own, blocking or with asyncio."""

import asyncio
import inspect
from contextlib import contextmanager
from threading import Thread

from app_examples.domain import WAIT_S

import rewind
from app_model.application import UpsertFailedError
from rewind import app


class Process:
    """Calls the blocking interface. Any thread may use it."""

    def __init__(self, url, timeout=WAIT_S):
        self.store = rewind.connect(url, credentials="", timeout=timeout)

    def kind(self, name):
        """Return a class of `rewind.app`."""
        return getattr(app, name)

    def call(self, function, *arguments, **options):
        return function(*arguments, **options)

    def settle(self, workers, now):
        _past_failed_upserts(lambda: app.settle(*workers, now=now))

    def beside(self, workers, work):
        """Call a function while workers run."""
        with app.Workers(*workers):
            work()


class AsyncProcess(Process):
    """Calls the asyncio interface, on a loop in another thread."""

    def __init__(self, url, loop, timeout=WAIT_S):
        self._loop = loop
        self.store = self.call(rewind.connect_async, url, credentials="", timeout=timeout)

    def kind(self, name):
        return getattr(app, f"Async{name}")

    def call(self, function, *arguments, **options):
        async def in_loop():
            result = function(*arguments, **options)
            return await result if inspect.isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(in_loop(), self._loop).result()

    def settle(self, workers, now):
        _past_failed_upserts(lambda: self.call(app.settle_async, *workers, now=now))

    def beside(self, workers, work):
        async def in_block():
            async with app.AsyncWorkers(*workers):
                await asyncio.to_thread(work)

        self.call(in_block)


@contextmanager
def running_loop():
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        (thread := Thread(target=loop.run_forever, daemon=True)).start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def _past_failed_upserts(settle):
    while True:
        try:
            return settle()
        except UpsertFailedError:
            pass
