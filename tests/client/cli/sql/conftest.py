"""A real node in memory, and the `rewind` command on it."""

import json

import pytest

import rewind
from rewind.cli import program
from rewind_node.testing import MemoryCluster


@pytest.fixture
def cluster():
    with MemoryCluster(partitions=2) as cluster:
        yield cluster


@pytest.fixture
def store(cluster):
    with rewind.connect(cluster.url) as store:
        yield store


@pytest.fixture
def run(cluster, capsys):
    """Return a function that runs the command, and returns its exit code, stdout and stderr."""
    return lambda *words: (program.run(["--servers", cluster.url, *map(str, words)]), *capsys.readouterr())


@pytest.fixture
def query(run):
    """Return a function that runs `rewind sql`, and returns its rows, which must be strict JSON."""

    def rows(*words):
        code, output, errors = run("sql", "--json", *words)
        assert (code, errors) == (0, "")
        return [json.loads(line, parse_constant=pytest.fail) for line in output.split("\n")[:-1]]

    return rows
