"""A real S3 server for tests: SeaweedFS on loopback addresses, with dummy credentials and without telemetry."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import botocore.session
import pytest
from waiting import until

from rewind_node.tools.local.local_cluster import HOST
from rewind_node.tools.local.parent_death import dying_with_this_process

BUCKET = "backups"
ACCESS_KEY, SECRET_KEY = "test", "test-secret"
PORTS = [f"-{server}.port{kind}" for server in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
# This program makes SeaweedFS create the bucket.
FIRST_WRITE = f"""
from rewind_cluster.backups import s3, s3_failures
s3_failures.PAUSE_MAX_S = s3_failures.FIRST_PAUSE_S
s3.S3Repository("s3://{BUCKET}").write("ready", b"x" * 100_000)
"""

shared_loader = cache(botocore.session.create_loader)  # Loading the description of S3 would be most of each test.


def s3_variables(endpoint: str) -> dict[str, str]:
    """Return variables that lead a client to one server, and to no other source of settings or credentials."""
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "BOTO_CONFIG": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_EC2_METADATA_SERVICE_ENDPOINT": endpoint,
    }


def use_only(monkeypatch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    """Replace the machine's settings for S3 and for proxies."""
    monkeypatch.setattr(botocore.session, "create_loader", shared_loader)
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


class S3Server(NamedTuple):
    """A running server with one bucket."""

    pid: int
    port: int
    host: str = HOST

    def use(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Point this process and its children at the server, and at no other, whatever the machine's settings."""
        use_only(monkeypatch, s3_variables(f"http://{self.host}:{self.port}"))


@contextmanager
def running_s3_server(directory: Path, on_network: Sequence[str] = (), host: str = HOST) -> Iterator[S3Server]:
    """Start a server, and wait until it stores files. `on_network` enters a network namespace that has `host`."""
    program = shutil.which("weed")
    assert program, "these tests need SeaweedFS's `weed` on the PATH: see tests/README.md"
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}), encoding="utf-8")
    ports = dict(zip(PORTS, _free_ports(len(PORTS)), strict=True))
    command = [
        *on_network,
        *(program, "server", "-dir=.", f"-ip={host}", f"-ip.bind={host}", "-master.telemetry=false"),
        *(
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=16",
            "-volume.minFreeSpace=0",
            "-master.electionTimeout=300ms",
        ),
        *(
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ),
        *(f"{flag}={port}" for flag, port in ports.items()),
    ]
    variables = {"HOME": str(directory), "TMPDIR": str(directory), "PATH": os.environ["PATH"]}
    log = directory / "server.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(
            dying_with_this_process(command), cwd=directory, env=variables, stdout=output, stderr=output
        ) as process,
    ):
        try:
            server = S3Server(process.pid, ports["-s3.port"], host)
            with pytest.MonkeyPatch.context() as monkeypatch:
                server.use(monkeypatch)
                write = [*on_network, sys.executable, "-c", FIRST_WRITE]
                until(lambda: process.poll() is not None or not subprocess.call(write), "S3 stores files")
            assert process.poll() is None, log.read_text("utf-8")[-2000:]
            yield server
        finally:
            process.kill()
            for flag, port in ports.items():  # it makes these sockets whatever TMPDIR says
                Path(f"/tmp/seaweedfs{flag.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]
