"""The command's standard output and standard error: all text that is written to them is escaped here.

Escaping keeps control sequences in event data from acting on the user's terminal. Commands get it automatically,
whether they use `click.echo`, `logging` or a console of this module. Only line feeds pass, so a value that may contain
one goes through `escape_text` first, unless it is a table's cell. JSON keeps its values: it is written as it is to a
file or a pipe, and with JSON's own escapes to a terminal.
"""

import io
import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, BinaryIO, TextIO

import click
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from rewind_cluster.access.keys import without_secrets
from rewind_cluster.util.log_writer import output_as_log, without_blocking
from rewind_cluster.util.signals import ignoring_hangups
from rewind_cluster.util.terminal import escape_json, escape_lines, escape_text


class _EscapingStream(io.TextIOBase):
    """A text stream that escapes what it passes on. It has no `buffer`, or click would write past it on Windows."""

    def __init__(self, target: TextIO) -> None:
        self.target = target
        self.at_end = ExitStack()  # `escaped_output` closes it, after the command's last error message.
        self.isatty = target.isatty  # type: ignore[method-assign]
        self.fileno = target.fileno  # type: ignore[method-assign]

    def write(self, text: str) -> int:
        self.target.write(escape_lines(text))
        return len(text)

    def flush(self) -> None:
        self.target.flush()

    def close(self) -> None:
        """Leave the target open and unflushed: the garbage collector calls this, when it may be closed already."""


@contextmanager
def escaped_output() -> Iterator[None]:
    """Escape all text that is written to `sys.stdout` and `sys.stderr` within the block."""
    with (
        Path(os.devnull).open("w", encoding="utf-8") as nowhere,  # for a stream that was closed at the start
        redirect_stdout(_EscapingStream(sys.stdout or nowhere)),
        redirect_stderr(_EscapingStream(sys.stderr or nowhere)) as errors,
        errors.at_end,
    ):
        yield


def _unescaped(stream: TextIO) -> TextIO:
    return stream.target if isinstance(stream, _EscapingStream) else stream


def json_writer() -> Callable[[bytes], object]:
    """Return a function that writes JSON in UTF-8 to standard output, whatever its encoding. It does not flush."""
    output = _unescaped(sys.stdout)
    if output.isatty():
        return lambda text: output.buffer.write(escape_json(text.decode()).encode())
    return output.buffer.write


def binary_output() -> BinaryIO:
    """Return standard output for a file that is no text, or raise `click.UsageError` if it would be lost there."""
    output = _unescaped(sys.stdout)
    if not sys.__stdout__ or output.isatty():
        raise click.UsageError("- means standard output, which is closed or a terminal: redirect it, or name a file")
    return output.buffer


def print_name(name: str) -> None:
    """Print a name on a line of its own. Into a file or a pipe it goes unescaped, because a program will use it."""
    output = sys.stdout if sys.stdout.isatty() else _unescaped(sys.stdout)
    output.write(f"{name}\n")


class EscapingConsole(Console):
    """A console whose styles reach the terminal, while texts are escaped and never read as markup or emoji codes."""

    def __init__(self, *, stderr: bool = False) -> None:
        file = _unescaped(sys.stderr if stderr else sys.stdout)
        super().__init__(file=file, markup=False, emoji=False, highlight=False)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render as any console does. Each part of a table or a group comes through here, too."""
        return super().render(_escaped(renderable, escape_lines), options)


class EscapingTable(Table):
    """A table whose cells are escaped before their widths are measured."""

    def add_row(self, *renderables: RenderableType | None, **options: Any) -> None:
        """Add a row, with each text on one line."""
        super().add_row(*(_escaped(cell, escape_text) for cell in renderables), **options)


def _escaped(renderable: Any, escape: Callable[[str], str]) -> Any:
    if isinstance(renderable, str):
        return Text(escape(renderable))
    if isinstance(renderable, Text) and (plain := escape(renderable.plain)) != renderable.plain:
        return renderable.blank_copy(plain)
    return renderable


class _LineFormatter(logging.Formatter):
    """A formatter that puts each record on one line without keys, because records may quote callers and services."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_text(without_secrets(super().format(record)))


@contextmanager
def as_service() -> Iterator[None]:
    """Keep a long-running command going through a hook's SIGHUP, and while nobody reads what it writes.

    Lines that cannot be written are dropped and counted. Standard error stays so until the command has ended.
    """
    output, errors = sys.stdout, sys.stderr
    with ExitStack() as stack:
        stack.enter_context(ignoring_hangups())
        if isinstance(output, _EscapingStream) and isinstance(errors, _EscapingStream):
            errors.target = errors.at_end.enter_context(without_blocking(errors.target))
            stack.callback(setattr, output, "target", output.target)
            output.target = stack.enter_context(output_as_log(output.target))
        yield


@contextmanager
def log_to_stderr() -> Iterator[None]:
    """Write the log of a long-running command to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(_LineFormatter("%(asctime)s %(levelname)s %(message)s"))
    for name in ("rewind.gateway", "rewind.push"):
        logging.getLogger(name).setLevel(logging.INFO)
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
