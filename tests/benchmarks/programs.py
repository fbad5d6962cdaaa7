"""Shared helpers of the benchmark programs: progress output, option parsing, measurement order and error handling.

Results go to standard output or into files, everything else to standard error. An error is reported in one line.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import click

from rewind.errors import RewindError
from rewind_cluster.util.extras import MissingExtraError
from rewind_cluster.util.signals import interrupt_on_termination
from rewind_node.exits import NodeExit

EXIT_ERROR = 1
EXIT_INTERRUPTED = 130


@contextmanager
def exit_on_error(program: str) -> Iterator[None]:
    """Exit with a one-line message on an error, Ctrl-C or SIGTERM within the block."""
    try:
        with interrupt_on_termination():
            yield
    except (RewindError, MissingExtraError, NodeExit, OSError) as error:
        click.echo(f"{program}: {error}".replace("\n", " "), err=True)
        sys.exit(EXIT_ERROR)
    except KeyboardInterrupt, click.Abort:
        click.echo(f"{program}: interrupted; nothing was written", err=True)
        sys.exit(EXIT_INTERRUPTED)


def say(text: str) -> None:
    """Print progress to standard error."""
    click.echo(text, err=True)


def numbers(lowest: int, highest: int, _context: click.Context, _parameter: click.Parameter, value: str) -> list[int]:
    """Parse an option that lists numbers: a callback for click, once the limits are bound."""
    words = [word.strip() for word in value.split(",")]
    if not all(word.isdecimal() and lowest <= int(word) <= highest for word in words):
        raise click.BadParameter(f"{value!r}: give numbers from {lowest} to {highest}, with commas between them")
    return sorted({int(word) for word in words})


def rotated[T](what: Sequence[T], by: int) -> list[T]:
    """Return a sequence rotated by `by` items, because order matters on a machine that warms up."""
    by %= len(what)
    return [*what[by:], *what[:by]]
