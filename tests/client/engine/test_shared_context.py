"""The ZeroMQ context that a process's stores share: its lifetime, forks, and stores that must not block the others."""

import gc
import itertools
import resource
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

import rewind
from rewind.core.pool.connections import Work
from rewind.engine import shared_context, sockets
from rewind.engine.sockets import Sockets

EVENT = rewind.NewEvent("T", b"")
WAIT_MAX_S = 60


@pytest.fixture(autouse=True)
def _own_context(monkeypatch):
    """Keep these tests from a context that an earlier test's store still holds."""
    monkeypatch.setattr(shared_context, "_contexts", type(shared_context._contexts)())


class Dialler:
    """Sockets that dial an address, and that nobody polls."""

    def __init__(self, address):
        self.sockets = Sockets(Mock(), id, id, self.wake)
        self.sockets.perform(Work(sockets={address: 1}))

    def wake(self):
        pass


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT_MAX_S)
        yield listener


def address_of(listener):
    return f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("order", list(itertools.permutations(range(3)))[::2])
def test_stores_share_a_context_that_ends_with_the_last_of_them(server, order):
    stores = [rewind.connect(server.addresses) for _ in order]
    (context,) = {store._engine._sockets._context.zmq for store in stores}

    for version, number in enumerate(order, 1):
        assert not context.closed
        assert stores[number].append("s", EVENT).version == version
        stores[number].close()
        stores[number]._engine._thread.join(WAIT_MAX_S)

    assert context.closed
    with rewind.connect(server.addresses) as store:
        assert store.version("s") == len(order)


@pytest.mark.slow
def test_a_process_can_have_more_sockets_than_a_default_context_allows(listener):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 4096), limits[1]))
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)

        made = [stack.enter_context(closing(Dialler(address_of(listener)).sockets)) for _ in range(350)]

        assert sum(len(each._all_links) for each in made) == 350  # with three sockets each


@pytest.mark.slow
def test_a_store_that_nobody_polls_does_not_block_the_others(server, listener, monkeypatch):
    monkeypatch.setattr(sockets, "RECONNECT_FIRST_MS", 1)
    monkeypatch.setattr(sockets, "RECONNECT_MAX_MS", 1)
    with rewind.connect(server.addresses) as store, closing(Dialler(address_of(listener)).sockets):
        for _ in range(800):  # Each causes three events or more, and a queue holds 2,000 by default.
            listener.accept()[0].close()

        assert store.append("s", EVENT).version == 1


@pytest.mark.slow
def test_sockets_that_are_collected_unclosed_are_closed_while_the_context_goes_on(server, listener):
    with rewind.connect(server.addresses) as store:
        dialler = Dialler(address_of(listener))
        (link,) = dialler.sockets._all_links
        with listener.accept()[0]:
            del dialler
            gc.collect()

        assert link.dealer.closed
        assert store.append("s", EVENT).version == 1


FORKS = """
import asyncio, gc, logging, os, sys

addresses, hooks = sys.argv[1].split(","), sys.argv[2]
if hooks == "without hooks":  # as under a server that forks in C
    os.register_at_fork = lambda **_: None
logging.disable(logging.WARNING)  # The parent's event loop stands still while it waits for the child.

import rewind

event = rewind.NewEvent("T", b"")


async def append_async():
    async with await rewind.connect_async(addresses) as store:
        await store.append("s", event)


def use_new_stores():
    first, second = rewind.connect(addresses), rewind.connect(addresses)
    first.close()
    asyncio.run(append_async())
    second.append("s", event)
    return second


def wait_for(child):
    assert os.waitpid(child, 0)[1] == 0


async def connect():
    return await rewind.connect_async(addresses)


loop = asyncio.new_event_loop()
blocking, on_loop = rewind.connect(addresses), loop.run_until_complete(connect())
if (child := os.fork()) == 0:
    own = use_new_stores()
    blocking.close()
    del blocking, on_loop, loop
    gc.collect()
    if (grandchild := os.fork()) == 0:
        use_new_stores().close()
        sys.exit()
    wait_for(grandchild)
    own.append("s", event)
    sys.exit()  # with a store still open
wait_for(child)
blocking.append("s", event)
blocking.close()
print(loop.run_until_complete(on_loop.append("s", event)).version)
"""


@pytest.mark.slow
@pytest.mark.parametrize("hooks", ["with hooks", "without hooks"])
def test_stores_from_before_and_after_a_fork_work_and_every_process_exits(server, hooks):
    command = [sys.executable, "-W", "ignore", "-c", FORKS, ",".join(server.addresses), hooks]

    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)

    assert (done.returncode, done.stderr, done.stdout) == (0, "", "7\n")
