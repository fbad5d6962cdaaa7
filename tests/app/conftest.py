"""A cluster that the tests of a module share, with a new context for each test, and a PostgreSQL server."""

import os
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import pytest

import rewind
from rewind_node.testing import MemoryCluster


@pytest.fixture(scope="module")
def cluster():
    with MemoryCluster(partitions=2) as cluster:
        yield cluster


@pytest.fixture
def url(cluster):
    with rewind.connect(cluster.url) as store:
        return f"{cluster.url}/{store.create_context(f'app-{uuid4().hex}').name}"


@pytest.fixture
def store(url):
    with rewind.connect(url) as store:
        yield store


@pytest.fixture(scope="module")
def server():
    """Start a PostgreSQL server that listens only on a socket in its own directory, and return its URL."""
    program = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    assert program, "these tests need PostgreSQL: apt-get install postgresql"
    user = "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
    with TemporaryDirectory(prefix="rewind-postgresql-") as directory:  # Only its owner can enter `tmp_path`.
        if user:
            shutil.chown(directory, user)

        def control(*words):
            subprocess.run([program, "-D", "data", *words], user=user, cwd=directory, check=True)

        control("init", "-o", "--no-sync --auth=trust --username=test --encoding=UTF8 --no-locale")
        control("start", "-l", "log", "-o", f"-F -h '' -k {directory}")
        try:
            yield f"postgresql://test@/postgres?host={directory}"
        finally:
            control("stop", "-m", "immediate")
