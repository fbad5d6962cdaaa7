"""Log lines about who came, and who was refused. They have `audit=true`, and nobody can flood the log with them."""

from typing import Any

QUIET_US = 60_000_000  # for which the same line is not written again
LINES_MAX = 600  # of one kind in that time, however many addresses somebody has


class Audit:
    """Writes each line once a minute at most, and counts those that it leaves out."""

    def __init__(self, log: Any) -> None:
        self._log = log
        self._since_us = 0
        self._written: dict[str, set[tuple[str, ...]]] = {}  # by event
        self._left_out = 0

    def note(self, now_us: int, event: str, **details: str) -> None:
        """Write a line, unless it has just been written."""
        if now_us - self._since_us >= QUIET_US:
            if self._left_out:
                self._log.info("left out lines that were repeats, or too many", lines=self._left_out, audit=True)
            self._since_us, self._written, self._left_out = now_us, {}, 0
        written, line = self._written.setdefault(event, set()), tuple(details.values())
        if line in written or len(written) >= LINES_MAX:
            self._left_out += 1
        else:
            written.add(line)
            self._log.info(event, **details, audit=True)
