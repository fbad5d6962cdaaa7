"""A non-blocking writer for log output, mainly standard error.

A log's reader can exit or stop reading, and its disk can fill up or hang. Writing here neither blocks nor raises: only
a background thread waits for the descriptor. Lines that do not fit the queue or cannot be written are dropped and
counted, and the next line that is written is preceded by a notice with their number.
"""

import io
import json
import os
import select
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, TextIO, cast

from rewind_cluster.util.interruptible import InterruptibleCondition

WAITING_BYTES_MAX = 1024 * 1024  # several lines for each of 1,024 partitions, whose leaders all change at once
FLUSH_TIMEOUT_S = 1.0  # enough for an active reader to get the last lines; a stalled one must not delay the exit


def _plain_notice(lost: int) -> str:
    return f"{lost} log lines dropped: standard error was blocked or not writable\n"


class LogWriter(io.RawIOBase):
    """The raw file below a text stream. `notice` formats the line that reports dropped lines."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self.notice: Callable[[int], str] = _plain_notice
        self.json_fields: dict[str, Any] | None = None  # if set, plain lines become JSON objects with these fields
        self.lost = 0  # the lines dropped since the start
        self._descriptor = descriptor
        self._changed = InterruptibleCondition()  # its lock is reentrant, because a finalizer can write too
        self._waiting: deque[tuple[int, bytes]] = deque()  # how many lines were lost before each text, and the text
        self._waiting_bytes = 0
        self._just_lost = 0  # the lines dropped since the last text was queued
        self._started = False

    def write(self, text: Any, /) -> int:
        """Queue text. It is written soon, or counted as lost."""
        given = bytes(text)
        data = given if self.json_fields is None else _as_json(given, self.json_fields)
        with self._changed:
            if not self._started:  # lazily, so that a process that logs nothing has one thread and can fork
                self._started = True
                threading.Thread(target=self._run, name="log", daemon=True).start()
            if self._waiting_bytes + len(data) > WAITING_BYTES_MAX:
                self._just_lost += _lines(data)
                self.lost += _lines(data)
            else:
                self._waiting.append((self._just_lost, data))
                self._waiting_bytes += len(data)
                self._just_lost = 0
                self._changed.notify_all()
        return len(given)

    def finish(self, timeout_s: float) -> bool:
        """Wait a limited time for the queue to be written; return whether it was."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._waiting, timeout_s)

    def writable(self) -> bool:
        """Return True, as `io` requires of a writable file."""
        return True

    def fileno(self) -> int:
        """Return the descriptor, which others may use as well."""
        return self._descriptor

    def isatty(self) -> bool:
        """Return whether the descriptor is a terminal."""
        return os.isatty(self._descriptor)

    # The background thread.

    def _run(self) -> None:
        """Write the queued texts, for ever.

        `missing` counts the dropped lines that no notice has reported yet. `torn` means that a failed write has left
        half a line, which the next write ends with a line feed.
        """
        missing, torn = 0, False
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting)
                lost_before, data = self._waiting[0]
            missing += lost_before
            notice = self.notice(missing).encode() if missing else b""
            written = self._write_all(b"\n" * torn + notice + data)
            if written is None:
                missing, torn = 0, False
            else:
                missing += _lines(data)
                torn = torn or written > 0
            with self._changed:
                self.lost += 0 if written is None else _lines(data)
                self._waiting.popleft()
                self._waiting_bytes -= len(data)
                self._changed.notify_all()

    def _write_all(self, data: bytes) -> int | None:
        """Write all of `data`, blocking. Return None on success, or the number of bytes written before an error."""
        written = 0
        while written < len(data):
            try:
                written += os.write(self._descriptor, data[written:])
            except BlockingIOError:  # another user of the descriptor has made it non-blocking
                select.select([], [self._descriptor], [])
            except OSError:
                return written
        return None


def _as_json(data: bytes, fields: dict[str, Any]) -> bytes:
    """Return the logger's output unchanged, and other text as one JSON object per line."""
    if data.startswith(b'{"'):
        return data
    timestamp = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    lines = filter(str.strip, data.decode(errors="replace").split("\n"))
    objects = ({**fields, "event": line, "level": "error", "timestamp": timestamp} for line in lines)
    return "".join(json.dumps(each) + "\n" for each in objects).encode()


def _lines(data: bytes) -> int:
    return max(1, data.count(b"\n"))


@contextmanager
def stream_to(
    stream: TextIO | None, descriptor: int, notice: Callable[[int], str] = _plain_notice
) -> Iterator[io.TextIOWrapper]:
    """Yield a non-blocking replacement for `stream` on `descriptor`. On exit, wait briefly for the last lines."""
    writer = LogWriter(descriptor)
    writer.notice = notice
    encoding = stream.encoding if stream else "utf-8"
    replacement = io.TextIOWrapper(cast("Any", writer), encoding, errors="backslashreplace", line_buffering=True)
    try:
        yield replacement
    finally:
        replacement.flush()
        writer.finish(FLUSH_TIMEOUT_S)


@contextmanager
def output_as_log(stream: TextIO) -> Iterator[TextIO]:
    """Yield a non-blocking replacement for the standard output of a long-running command.

    Dropped lines are reported on standard error, because the output may be JSON. A stream in memory stays as it is.
    """

    def report(lost: int) -> str:
        sys.stderr.write(f"{lost} lines of output dropped: standard output was blocked or not writable\n")
        return ""

    with without_blocking(stream, report) as replacement:
        yield replacement


@contextmanager
def without_blocking(stream: TextIO, notice: Callable[[int], str] = _plain_notice) -> Iterator[TextIO]:
    """Yield a non-blocking replacement for a stream, or the stream itself if it has no descriptor."""
    try:
        descriptor = stream.fileno()
    except OSError:
        descriptor = None
    # A console of Windows would not take the bytes for UTF-8.
    if descriptor is None or (sys.platform == "win32" and stream.isatty()):
        yield stream
        return
    stream.flush()
    with stream_to(stream, descriptor, notice) as replacement:
        yield replacement
