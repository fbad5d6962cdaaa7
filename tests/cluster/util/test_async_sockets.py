"""Accepting connections on an event loop."""

import asyncio
import select
import socket

import pytest

from rewind_cluster.util.async_sockets import accept


def test_a_connection_that_arrives_as_the_wait_is_cancelled_stays_for_the_next():
    errors = []

    async def cancel_and_accept(listening):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        task = asyncio.create_task(accept(listening))
        await asyncio.sleep(0)
        with socket.create_connection(listening.getsockname()) as caller:
            select.select([listening], [], [], 10)
            loop.call_soon(task.cancel)  # It runs in the iteration that sees the connection, and before that.
            with pytest.raises(asyncio.CancelledError):
                await task
            assert errors == []
            with await accept(listening) as accepted:
                assert (accepted.getpeername(), accepted.getblocking()) == (caller.getsockname(), False)

    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner,
    ):
        listening.setblocking(False)
        runner.run(cancel_and_accept(listening))
