"""A store and the `rewind` command, on a new node in memory for each test."""

import json

import pytest

import rewind
from rewind.cli import program


@pytest.fixture
def store(fresh_memory):
    with rewind.connect(fresh_memory.url) as store:
        yield store


@pytest.fixture
def run(fresh_memory, capsys):
    """Return a function that runs the command, and returns its exit code, stdout and stderr."""
    return lambda *words: (program.run(["--servers", fresh_memory.url, *map(str, words)]), *capsys.readouterr())


@pytest.fixture
def query(run):
    """Return a function that runs `rewind sql`, and returns its rows, which must be strict JSON."""

    def rows(*words):
        code, output, errors = run("sql", "--json", *words)
        assert (code, errors) == (0, "")
        return [json.loads(line, parse_constant=pytest.fail) for line in output.split("\n")[:-1]]

    return rows
