"""One request's context variables never reach another's work, also where a new thread inherits those of its starter."""

import asyncio
import gc
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar, copy_context
from types import SimpleNamespace

import pytest
from app_examples.domain import CODEC, add, append, commands_on
from waiting import until, until_async

import rewind
from rewind.app import Effects, metadata
from rewind.app.base.kept_errors import KeptErrors
from rewind.app.base.runtimes import Asyncio
from rewind.engine import loop
from rewind.engine.readers import ReaderThread

REQUEST = ContextVar("request", default=None)


class Request:
    pass


@pytest.fixture(autouse=True)
def inheriting_threads(monkeypatch):
    """Do what free-threaded Python and `-X thread_inherit_context=1` do."""
    flags = {name: getattr(sys.flags, name) for name in dir(sys.flags) if not name.startswith("_")}
    monkeypatch.setattr(sys, "flags", SimpleNamespace(**flags | {"thread_inherit_context": 1}))
    with REQUEST.set("inherited"), ThreadPoolExecutor(1) as pool:
        assert pool.submit(REQUEST.get).result() == "inherited"


def in_a_request(function, *arguments):
    """Return a function's result, and a weak reference to the request in which it has run."""
    context, request = Context(), Request()
    context.run(REQUEST.set, request)
    return context.run(function, *arguments), weakref.ref(request)


def is_freed(request):
    return request() is None or (gc.collect() >= 0 and request() is None)


def users(store):
    return [event.metadata.get("user") for event in store.read("s")]


def test_a_pools_thread_does_not_keep_the_metadata_of_the_request_that_started_it(store):
    """This fails if the private attribute `Thread._context` disappears."""
    commands = commands_on(store)

    def request_of_bob():
        with metadata(user="bob"):
            pool.submit(commands.execute, "s", add(2)).result()
            pool.submit(copy_context().run, commands.execute, "s", add(3)).result()

    def job_with_a_block():
        with metadata(job="j"):
            commands.execute("s", add(4))

    with ThreadPoolExecutor(1) as pool, metadata(user="ada"):
        pool.submit(copy_context().run, commands.execute, "s", add(1)).result()
        Context().run(request_of_bob)
        pool.submit(job_with_a_block).result()

    assert users(store) == ["ada", None, "bob", None]


def test_the_main_thread_gets_the_metadata_of_a_context_that_another_thread_has_copied(store):
    block = metadata(user="ada")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(block.__enter__).result()
        pool.submit(copy_context).result().run(commands_on(store).execute, "s", add(1))
        pool.submit(block.__exit__, None, None, None).result()

    assert users(store) == ["ada"]


def test_a_store_does_not_keep_the_request_in_which_it_has_connected(url):
    store, request = in_a_request(rewind.connect, url)

    with store:
        append(store, "s", 1)
        until(lambda: is_freed(request))


@pytest.mark.asyncio
@pytest.mark.parametrize("is_windows", [False, True])
async def test_an_asyncio_store_does_not_keep_the_request_in_which_it_has_connected(url, monkeypatch, is_windows):
    if is_windows:
        monkeypatch.setattr(loop, "readers_of", ReaderThread)

    async def first_request():
        store = await rewind.connect_async(url)
        runtime = Asyncio(store)
        await runtime.offload(int, takes_lock=True)
        return store, runtime

    task, request = in_a_request(asyncio.create_task, first_request())
    store, _runtime = await task
    del task

    async with store:
        await until_async(lambda: is_freed(request))


def test_a_worker_does_not_keep_the_request_that_has_started_it(store):
    effects, request = in_a_request(Effects(store, "e", CODEC, lambda *_: None, after=None).__enter__)

    try:
        until(lambda: is_freed(request))
    finally:
        effects.__exit__(None)


def test_a_workers_last_error_can_be_read_while_another_thread_drops_it():
    errors, error, writers = KeptErrors(originals=4), ValueError(), []

    class Key:
        """An `OrderedDict` hashes each key that it passes, so this lets another thread run as if there were no GIL."""

        def __hash__(self):
            if writers and writers[0].ident is None:
                writers[0].start()
                writers[0].join(0.05)  # It must wait for the reader, so this times out.
            return id(self)

    errors.put(key := Key(), error)
    writers.append(threading.Thread(target=errors.discard, args=[key]))

    assert errors.last() is error
    writers[0].join()
