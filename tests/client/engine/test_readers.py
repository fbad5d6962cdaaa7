"""The thread that watches descriptors for an event loop."""

import asyncio
import gc
import socket
import threading
import time

import pytest
from waiting import until_async

from rewind.engine.readers import ReaderThread


@pytest.fixture
def ends():
    reader, writer = socket.socketpair()
    with reader, writer:
        yield reader, writer


async def receives(readers, ends):
    received = asyncio.Event()
    readers.add_reader(ends[0].fileno(), lambda: (readers.remove_reader(ends[0].fileno()), received.set()))
    ends[1].send(b"x")
    await asyncio.wait_for(received.wait(), 90)
    return ends[0].recv(1) == b"x"


@pytest.mark.asyncio
async def test_it_outlasts_a_default_timeout_of_sockets_while_the_loop_is_blocked(ends):
    socket.setdefaulttimeout(0.001)
    try:
        readers = ReaderThread(asyncio.get_running_loop())
    finally:
        socket.setdefaulttimeout(None)

    time.sleep(0.05)  # noqa: ASYNC251 - the loop is to be blocked

    assert await receives(readers, ends)


@pytest.mark.asyncio
async def test_descriptors_that_are_closed_while_it_waits_do_not_stop_it(ends):
    readers = ReaderThread(asyncio.get_running_loop())

    for _ in range(100):
        with socket.socket(type=socket.SOCK_DGRAM) as short_lived:
            readers.add_reader(short_lived.fileno(), lambda: None)
            await asyncio.sleep(0)
            readers.remove_reader(short_lived.fileno())

    assert await receives(readers, ends)


@pytest.mark.asyncio
async def test_it_goes_on_if_the_system_breaks_the_connection_that_wakes_it(ends):
    readers = ReaderThread(asyncio.get_running_loop())

    readers._wake_writer.shutdown(socket.SHUT_RDWR)

    assert await receives(readers, ends)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_closed", [True, False])
async def test_it_ends_when_it_is_closed_or_forgotten(ends, is_closed):
    before = set(threading.enumerate())
    readers = ReaderThread(asyncio.get_running_loop())
    [thread] = set(threading.enumerate()) - before
    readers.add_reader(ends[0].fileno(), print)

    if is_closed:
        readers.close()
    else:
        del readers
        gc.collect()

    await until_async(lambda: not thread.is_alive())
