"""What the HTTP servers rely on in uvicorn and asyncio, beyond their documented interfaces."""

import asyncio
import ssl
from functools import partial
from unittest.mock import MagicMock

import pytest
import trustme
import uvicorn
from uvicorn.server import ServerState
from waiting import until_async

from rewind.gateway.connections import Connection
from rewind.gateway.h11_protocol import H11Protocol
from rewind.gateway.httptools_protocol import HttptoolsProtocol
from rewind.gateway.limits import Limits
from rewind_node.admin import connections as admin


def test_uvicorn_still_has_each_method_that_is_overridden():
    for cls in (H11Protocol, HttptoolsProtocol, admin.Connection, admin.Server):
        overrides = [name for name, method in vars(cls).items() if hasattr(method, "__override__")]

        assert overrides
        assert [name for name in overrides if not hasattr(cls.__base__, name)] == []


def test_the_number_of_workers_of_another_web_server_is_ignored(make_caller, monkeypatch):
    monkeypatch.setenv("WEB_CONCURRENCY", "auto")

    assert make_caller().get("/livez").status == 200
    assert admin.Server(MagicMock()).config.workers == 1


@pytest.mark.asyncio
async def test_a_tls_connection_can_be_aborted_after_it_was_closed():
    """This fails if asyncio's private attributes `_ssl_protocol` and `_transport` disappear."""
    authority, connections, loop = trustme.CA(), set(), asyncio.get_running_loop()
    own, trust = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.issue_cert("127.0.0.1").configure_cert(own)
    authority.configure_trust(trust)
    config = uvicorn.Config(MagicMock(), interface="asgi3", log_config=None, ws="none")
    connect = partial(Connection, config, ServerState(), Limits(), connections)
    async with await loop.create_server(connect, "127.0.0.1", 0, ssl=own, ssl_shutdown_timeout=600) as server:
        caller, _ = await loop.create_connection(asyncio.Protocol, *server.sockets[0].getsockname(), ssl=trust)
        try:
            caller.pause_reading()
            await until_async(lambda: connections)
            (connection,) = connections
            connection._transport.write(bytes(16 << 20))
            for _ in range(2):  # uvicorn closes it too.
                connection._transport.close()

            assert connection.has_unsent_bytes
            connection.reset()
            await until_async(lambda: not connections)
        finally:
            caller.abort()
