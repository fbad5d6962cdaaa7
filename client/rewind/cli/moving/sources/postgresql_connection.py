"""A connection to PostgreSQL that notices when a proxy has forgotten it.

Such a proxy still answers TCP's keepalive, and a query may take hours, so no timeout fits. While the connection is
silent, a second one therefore asks the server whether our session is at work. If it is gone or waits for its client,
twice in a row, the connection is shut down, and its query fails as after any other loss.

The server is asked after 15 s of silence. After a loss, `--follow` connects again, and any other import fails.
"""

import socket
import time
from collections.abc import Generator
from contextlib import suppress
from typing import Any, Self

import psycopg

SILENCE_S = 15.0  # The server is asked after so long without a byte. A loss is noticed after twice that.
# A session's identity. A URL may lead to several standbys, and one knows nothing of another's sessions.
SERVER = "case when pg_is_in_recovery() then extract(epoch from pg_postmaster_start_time())::text else 'primary' end"
IDENTIFY = f"select pg_backend_pid(), {SERVER}"
IS_ABANDONED = f"""
    select {SERVER} = %(server)s and not exists (
        select from pg_stat_activity where pid = %(pid)s and wait_event_type is distinct from 'Client'
    )
"""


class WatchedConnection(psycopg.Connection[Any]):
    """A connection that is given up after a silence, unless its `session` is known to be at work."""

    parameters: dict[str, Any]
    session: tuple[int, str] | None = None  # the result of `IDENTIFY`; a pooler changes it with each transaction

    @classmethod
    def open(cls, parameters: dict[str, Any]) -> Self:
        """Connect, without preparing statements."""
        connection = cls.connect(autocommit=True, prepare_threshold=None, **parameters)
        connection.parameters = parameters
        return connection

    def begin(self, statements: str) -> None:
        """Begin a transaction, and learn which session runs it."""
        self.session = None
        self.execute(statements)
        self.session = self.execute(IDENTIFY).fetchone()

    def wait[T](self, gen: Generator[Any, Any, T], *arguments: Any, **named: Any) -> T:
        """Wait for an operation. psycopg resumes `gen` whenever the socket is ready, and at intervals if it is not."""
        return super().wait(self._watched(gen), *arguments, **named)

    def _watched[T](self, operation: Generator[Any, Any, T]) -> Generator[Any, Any, T]:
        silent_since_s, seemed_lost = time.monotonic(), False
        try:
            wanted = next(operation)
            while True:
                if ready := (yield wanted):
                    silent_since_s, seemed_lost = time.monotonic(), False
                elif time.monotonic() - silent_since_s >= SILENCE_S:
                    seems_lost = self._seems_lost()
                    if seems_lost and seemed_lost:  # The first time, the answer may have been on its way.
                        self._shut_down()
                    silent_since_s, seemed_lost = time.monotonic(), seems_lost
                wanted = operation.send(ready)
        except StopIteration as end:
            result: T = end.value
            return result

    def _seems_lost(self) -> bool:
        """Return whether nothing is at work for this connection. If the server cannot be asked, something may be."""
        if self.session is None:
            return True  # The statements outside a transaction take no time.
        pid, server = self.session
        with suppress(psycopg.Error), self.open(self.parameters) as second:
            return second.execute(IS_ABANDONED, {"pid": pid, "server": server}).fetchone() == (True,)
        return False

    def _shut_down(self) -> None:
        borrowed = socket.socket(fileno=self.fileno())
        try:
            with suppress(OSError):
                borrowed.shutdown(socket.SHUT_RDWR)
        finally:
            borrowed.detach()
