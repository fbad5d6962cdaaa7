"""A node's standard error, which goes through a `LogWriter` and so never blocks.

That includes tracebacks and warnings. In a JSON log, their lines are wrapped in objects like the logger's own.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rewind_cluster.util.log_writer import LogWriter, stream_to

STANDARD_DESCRIPTORS = 3


@contextmanager
def standard_error_taken_over() -> Iterator[None]:
    """Route all of this process's standard error through a `LogWriter`."""
    _fill_standard_descriptors()
    with stream_to(sys.stderr, 2) as sys.stderr:
        yield


def wrap_plain_lines(**fields: Any) -> None:
    """Wrap in JSON, from now on, the text that bypasses the logger: warnings, tracebacks and the exit message."""
    if isinstance(writer := getattr(sys.stderr, "buffer", None), LogWriter):
        writer.json_fields = fields


def lines_lost() -> int:
    """Return how many of this process's log lines were dropped."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer.lost if isinstance(writer, LogWriter) else 0


def _fill_standard_descriptors() -> None:
    """Ensure that descriptors 0, 1 and 2 are open.

    Otherwise the next file opened, perhaps the database, would get one of them and receive printed messages.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) < STANDARD_DESCRIPTORS:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    if sys.stdout is None:
        sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115 - as long as the process
