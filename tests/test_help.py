"""Every command prints its help in an installation without any extra."""

import subprocess
import sys

import click
import pytest

from rewind.cli import cli
from rewind_node.cli import command_line

pytestmark = pytest.mark.slow

# Its arguments are a package, and the command lines to run. It prints the exit code after each one's output.
WITHOUT_EXTRAS = """
import runpy, sys
extras = '''arro3 botocore cryptography duckdb eventsourcing hdrh httptools lmdb matplotlib opentelemetry
    prometheus_client psutil psycopg starlette structlog uvicorn zstandard'''
sys.modules.update(dict.fromkeys(extras.split()))
package, *lines = sys.argv[1:]
for line in lines:
    sys.argv = [*line.split(), "--help"]
    try:
        runpy.run_module(package, run_name="__main__")
    except SystemExit as end:
        print("ended with", end.code, flush=True)
"""


def command_paths(command, path):
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from command_paths(command.get_command(context, name), f"{path} {name}")


@pytest.mark.parametrize(("package", "program"), [("rewind", cli), ("rewind_node", command_line)])
def test_every_command_prints_its_help_without_any_extra(package, program):
    paths = list(command_paths(program, package.replace("_", "-")))

    ended = subprocess.run(
        [sys.executable, "-c", WITHOUT_EXTRAS, package, *paths], capture_output=True, text=True, check=False
    )

    assert ended.stderr == ""
    assert [path for path in paths if f"Usage: {path} [OPTIONS]" not in ended.stdout] == []
    assert ended.stdout.count("ended with 0\n") == len(paths)
