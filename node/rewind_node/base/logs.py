"""Logging: structlog to standard error, one line each, as text for people or JSON for machines.

A line below the log level costs one comparison. Results never go to the log, and logs never go to standard output.
Other libraries' logging is left alone, because none that the node uses logs by default. `log_writer` ensures that
logging never blocks.
"""

import logging
import sys
import traceback
from typing import Any, TextIO, cast

import structlog

from rewind_cluster.util.log_writer import LogWriter
from rewind_cluster.util.terminal import escape_json, escape_lines, escape_text
from rewind_node.base.log_writer import wrap_plain_lines

AUDIT_QUIET_US = 60_000_000  # an identical line is written at most once in this interval
AUDIT_LINES_MAX = 600  # per event and interval, even if a caller uses many addresses


class _Quoted:
    """Text with terminal control characters. It is rendered as its `repr`: quoted, with escapes."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return repr(self._text)


class _StandardError:
    """A proxy for the current `sys.stderr`, which can be replaced after loggers have been cached."""

    def write(self, text: str) -> None:
        sys.stderr.write(text)

    def flush(self) -> None:
        sys.stderr.flush()


def configure(level: str, log_format: str, **bound: Any) -> None:
    """Set up logging for this process. `bound` is in every line, for example the node's name."""
    processors: list[structlog.typing.Processor] = [
        _binder(bound),
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    # No traceback shows the values of variables: they may hold an application's data.
    if log_format == "json":
        wrap_plain_lines(**bound)
        tracebacks = structlog.tracebacks.ExceptionDictTransformer(show_locals=False)
        processors += [
            structlog.processors.ExceptionRenderer(tracebacks),
            structlog.processors.JSONRenderer(ensure_ascii=False),
            _escape,
        ]
    else:
        plain = _escaped_traceback
        processors += [_quote, structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), exception_formatter=plain)]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        logger_factory=structlog.WriteLoggerFactory(file=cast("TextIO", _StandardError())),
        cache_logger_on_first_use=True,
    )
    writer = getattr(sys.stderr, "buffer", None)
    if isinstance(writer, LogWriter):
        writer.notice = lambda lost: _render(
            processors, "log lines dropped: standard error was blocked or not writable", lines=lost
        )


def _render(processors: list[structlog.typing.Processor], event: str, **details: Any) -> str:
    """Return a warning as a logger would write it."""
    rendered: Any = {"event": event, **details}
    for processor in processors:
        rendered = processor(None, "warning", rendered)
    return f"{rendered}\n"


def _quote(_logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
    """Quote unsafe values, because names and reasons can come from other nodes and from users."""
    return {
        key: _Quoted(value) if isinstance(value, str) and escape_text(value) != value else value
        for key, value in event.items()
    }


def _escape(_logger: Any, _method: str, line: Any) -> str:
    return escape_json(line)


def _escaped_traceback(output: TextIO, exc_info: structlog.typing.ExcInfo) -> None:
    output.write("\n" + escape_lines("".join(traceback.format_exception(*exc_info))).rstrip("\n"))


def _binder(bound: dict[str, Any]) -> structlog.typing.Processor:
    def bind(_logger: Any, _method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        return {**bound, **event}

    return bind


class Audit:
    """The audit log of accepted and refused connections. Its lines have `audit=true` and are rate-limited.

    Each distinct line is written at most once a minute, and suppressed lines are counted.
    """

    def __init__(self, log: Any) -> None:
        self._log = log
        self._since_us = 0
        self._written: dict[str, set[tuple[str, ...]]] = {}  # the details already written in this interval, by event
        self._suppressed = 0

    def note(self, now_us: int, event: str, **details: str) -> None:
        """Write an audit line, unless the same line, or too many, were already written in this interval."""
        if now_us - self._since_us >= AUDIT_QUIET_US:
            if self._suppressed:
                self._log.info("left out lines that were repeats, or too many", lines=self._suppressed, audit=True)
            self._since_us, self._written, self._suppressed = now_us, {}, 0
        written, line = self._written.setdefault(event, set()), tuple(details.values())
        if line in written or len(written) >= AUDIT_LINES_MAX:
            self._suppressed += 1
        else:
            written.add(line)
            self._log.info(event, **details, audit=True)
