"""The admin HTTP process: health, metrics, status and the dashboard. `routes` defines its endpoints.

The parent (`rewind_node.admin.process`) passes it the listening socket and a channel for lookups, and writes snapshots
to its standard input. The process has nothing to save: it exits as soon as that pipe closes, and ignores the signals
that are meant for the node.
"""

import asyncio
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress

import msgpack

from rewind_cluster.access.tls import Certificate
from rewind_node.admin.channel import LENGTH
from rewind_node.admin.connections import Server
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.routes import Application, State
from rewind_node.base.log_writer import standard_error_taken_over, wrap_plain_lines
from rewind_node.config.options import HttpOptions

# Far above the largest snapshot. A longer message means that the framing is broken.
MESSAGE_BYTES_MAX = 64 * 1024 * 1024
UNSENT_BYTES_MAX = 1024 * 1024  # If this much is buffered because the node does not read, further messages are dropped.


async def read_messages(reader: asyncio.StreamReader, take: Callable[[bytes], None]) -> None:
    """Pass each message from the parent to `take`, until the stream closes."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while True:
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if length > MESSAGE_BYTES_MAX:
                raise ValueError(f"a message of {length} bytes is over the limit of {MESSAGE_BYTES_MAX}")
            take(await reader.readexactly(length))


async def read_snapshots(state: State, reader: asyncio.StreamReader) -> None:
    """Read snapshots from the parent's pipe until it closes."""
    await read_messages(reader, lambda packed: state.take(msgpack.unpackb(packed, strict_map_key=False)))


async def serve(listening: socket.socket, channel: socket.socket, options: HttpOptions) -> None:
    """Serve until the parent's pipe closes, then exit immediately."""
    snapshots = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(snapshots), sys.stdin)
    answers, lookups = await asyncio.open_unix_connection(sock=channel)

    def send(packed: bytes) -> None:
        if lookups.transport.get_write_buffer_size() < UNSENT_BYTES_MAX:
            lookups.write(LENGTH.pack(len(packed)) + packed)

    state, node = State(), LookupClient(send)
    certificate = Certificate(*options.tls, node.log) if options.tls else None
    server = Server(Application(state, node, options, os.getppid()), certificate)
    jobs = (server.serve_at(listening), read_snapshots(state, snapshots), read_messages(answers, node.take))
    done, _ = await asyncio.wait([asyncio.create_task(job) for job in jobs], return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()
    # Do not wait for open connections, because the next node to start needs the address.
    os._exit(0)


def main() -> None:
    """Run as a node's child; the arguments are the numbers of two inherited sockets, and the options in JSON."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    logging.disable(logging.CRITICAL)
    with standard_error_taken_over():
        try:
            options = HttpOptions(**json.loads(sys.argv[3]))
            if options.json_log_node:
                wrap_plain_lines(node=options.json_log_node)
            listening, channel = (socket.socket(fileno=int(number)) for number in sys.argv[1:3])
            asyncio.run(serve(listening, channel, options))
        except Exception as error:  # noqa: BLE001 - one line; the parent starts the process again
            sys.stderr.write(f"rewind-node: the admin process failed: {type(error).__name__}: {error}\n")
    os._exit(1)


if __name__ == "__main__":
    main()
