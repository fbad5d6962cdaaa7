"""Repositories for the tests of backup and restore with real processes."""

import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from s3_server import BUCKET, S3Server, running_s3_server

sys.path.insert(0, str(Path(__file__).parent))


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with running_s3_server(tmp_path_factory.mktemp("s3")) as server:
        yield server


@pytest.fixture
def s3(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty repository in the S3 server, and set the `AWS_*` variables."""
    s3_server.use(monkeypatch)
    return f"s3://{BUCKET}/{uuid4().hex}"
