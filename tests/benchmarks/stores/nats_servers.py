"""NATS JetStream: three servers, one stream of three replicas in place of each partition."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import ProxyHandler, build_opener

from stores.server_processes import HOST, free_ports, output_of, program
from stores.system import PARTITIONS, Facts, Servers

SERVERS = 3
VERSION_MIN = (2, 11)
STREAM = "events{}"  # numbered; its subjects are p{}.STREAM
HTTP_TIMEOUT_S = 2.0
CREATE_TIMEOUT_S = 2.0
CREATE_ATTEMPTS = 15  # a new cluster sometimes drops its first requests

_http = build_opener(ProxyHandler({}))


class NatsServers(Servers):
    """A cluster of three servers."""

    name = client = "nats"
    jetstream_options = ""
    facts = Facts(
        title="NATS, default",
        settings=f"{SERVERS} servers, {PARTITIONS} streams of three replicas on files, default options; "
        "`publish_async` of nats-py, each with the subject's last sequence expected to be 0; "
        "a command reads by a direct get of a batch",
        promises="received by two of three servers; the subject's last sequence checked",
        not_promised="fsync: up to two minutes later (`sync_interval`); atomic batches: 100 events are 100 messages; "
        "a current read: any replica answers",
    )

    def __init__(self) -> None:
        super().__init__()
        self._clients: list[int] = []

    @staticmethod
    def missing() -> str | None:
        """Return what must be installed."""
        if program("nats-server") is None:
            return "put nats-server 2.11 or newer on the PATH"
        found = output_of(str(program("nats-server")), "--version").removeprefix("nats-server: v")
        if tuple(map(int, found.split(".")[:2])) < VERSION_MIN:
            return f"nats-server {found} cannot read in batches; put 2.11 or newer on the PATH"
        return None if find_spec("nats") else "pip install nats-py"

    def versions(self) -> str:
        """Return the versions."""
        server = output_of(str(program("nats-server")), "--version").removeprefix("nats-server: v")
        return f"nats-server {server}, nats-py {version('nats-py')}"

    def start(self, directory: Path) -> None:
        """Start the servers and create the streams."""
        ports = free_ports(3 * SERVERS)
        self._clients, routes, monitors = (ports[part::3] for part in range(3))
        for number in range(SERVERS):
            config = directory / f"n{number + 1}.conf"
            config.write_text(
                _config(directory, number, self._clients[number], routes, monitors[number], self.jetstream_options)
            )
            self.processes.start([str(program("nats-server")), "-c", str(config)], directory / f"n{number + 1}.log")
        self.processes.wait(lambda: all(map(_is_current, monitors)), "nats-server")
        asyncio.run(self._create_streams())
        for server in self.address()["servers"]:
            self.processes.wait(partial(_reaches_all_streams, server), "the streams of nats-server")

    async def _create_streams(self) -> None:
        import nats
        from nats.errors import TimeoutError as NoAnswer
        from nats.js.api import StorageType
        from nats.js.errors import APIError

        connection = await nats.connect(self.address()["servers"])
        jetstream = connection.jetstream(timeout=CREATE_TIMEOUT_S)
        for number in range(PARTITIONS):
            for attempts_left in reversed(range(CREATE_ATTEMPTS)):
                try:
                    await jetstream.add_stream(
                        name=STREAM.format(number),
                        subjects=[f"p{number}.*"],
                        num_replicas=3,
                        storage=StorageType.FILE,
                        allow_direct=True,
                    )
                    break
                except NoAnswer, APIError:
                    if not attempts_left:
                        raise
                    await asyncio.sleep(0.2)
        await connection.close()

    def address(self) -> Mapping[str, Any]:
        """Return where the servers are."""
        return {"servers": [f"nats://{HOST}:{port}" for port in self._clients]}


class SyncingNatsServers(NatsServers):
    """The same with an fsync of every write, which is Rewind's promise."""

    name = "nats-always"
    jetstream_options = "sync_interval: always"
    facts = Facts(
        title="NATS, `always`",
        settings="as the default, with `sync_interval: always`",
        promises="fsynced by two of three servers; the subject's last sequence checked",
        not_promised="atomic batches: 100 events are 100 messages; a current read: any replica answers",
    )


def _config(directory: Path, number: int, client: int, routes: list[int], monitor: int, options: str) -> str:
    others = ", ".join(f"nats-route://{HOST}:{port}" for port in routes)
    return f"""
server_name: n{number + 1}
listen: {HOST}:{client}
http: {HOST}:{monitor}
jetstream {{
  store_dir: "{directory / f"n{number + 1}"}"
  {options}
}}
cluster {{ name: bench, listen: {HOST}:{routes[number]}, routes: [{others}] }}
"""


def _is_current(monitor: int) -> bool:
    """Return whether a server is part of a JetStream cluster that has a leader."""
    try:
        with _http.open(f"http://{HOST}:{monitor}/jsz", timeout=HTTP_TIMEOUT_S) as response:
            meta = json.load(response).get("meta_cluster", {})
    except URLError, OSError, ValueError:
        return False
    return bool(meta.get("leader")) and meta.get("cluster_size") == SERVERS


def _reaches_all_streams(server: str) -> bool:
    """Return whether a server has learned the way to each stream's leader, which takes a moment after its creation."""
    import nats
    from nats.js.errors import BadRequestError, NoStreamResponseError

    async def publish() -> None:
        async with await nats.connect(server) as connection:
            for number in range(PARTITIONS):
                with suppress(BadRequestError):  # The leader refuses it, so the stream stays empty.
                    await connection.jetstream().publish(f"p{number}.probe", stream="another")

    try:
        asyncio.run(publish())
    except NoStreamResponseError:
        return False
    return True
