"""Repositories for the tests of backup and restore with real processes."""

import os
import socket
from collections.abc import Iterator
from unittest.mock import patch
from uuid import uuid4

import pytest
from fakes.s3 import DATA, PATH, running_fake_s3
from real_nodes.s3_server import BUCKET, S3Server, running_s3_server, s3_variables, use_only

from rewind_cluster.backups import s3_failures


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty repository in the S3 server, and set the `AWS_*` variables."""
    s3_server.use(monkeypatch)
    return f"s3://{BUCKET}/{uuid4().hex}"


@pytest.fixture
def pauses(monkeypatch):
    """Return the pauses between retries, which take only simulated time."""
    taken = []
    monkeypatch.setattr(s3_failures, "sleep", taken.append)
    monkeypatch.setattr(s3_failures, "monotonic", lambda: sum(taken))
    return taken


@pytest.fixture
def server():
    """Return a fake server with one file. No other host can be reached, even if a setting is misread."""
    resolve = socket.getaddrinfo

    def only_loopback(host, *rest):
        if host != "127.0.0.1":
            pytest.fail(f"a request was meant for {host}")
        return resolve(host, *rest)

    with patch.dict(os.environ), pytest.MonkeyPatch.context() as patches, running_fake_s3() as server:
        patches.setattr(socket, "getaddrinfo", only_loopback)
        use_only(patches, s3_variables(server.endpoint))
        server.objects[f"p/{PATH}"] = DATA
        yield server
