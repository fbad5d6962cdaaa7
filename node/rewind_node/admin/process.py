"""The supervisor of the admin HTTP process. It runs in the node, and owns the listening socket.

HTTP has its own process so that parsing, slow readers and busy Python threads never take time from the node's loop.
The loop only writes a snapshot of its state into a pipe periodically:

    length (4 bytes, big-endian)     one msgpack map of that length, see `snapshot`

Streams and events are too large for snapshots, so the process requests them over a `Channel`.

Nothing here blocks the loop or raises into it. If the pipe is full the snapshot is dropped, because the next one
supersedes it. A process that dies is restarted. It exits by itself when the node does, because its pipe closes.
"""

import fcntl
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from typing import Any, Self

import msgpack
import structlog

from rewind_cluster.util.addresses import join
from rewind_node.admin.channel import LENGTH, Channel
from rewind_node.config.options import HttpOptions
from rewind_node.exits import AddressUnavailableError
from rewind_node.health.context_usage import context_table
from rewind_node.health.gauges import measure_status
from rewind_node.health.readiness import reasons_not_ready, vanished_peers
from rewind_node.health.status import status
from rewind_node.keys.certificates import read_certificate
from rewind_node.network.listening import listen
from rewind_node.state import NOT_CURRENT, State, is_map_current

PIPE_BYTES = 1024 * 1024  # The most that Linux allows without privileges. A snapshot of 1,024 partitions fits.
BACKLOG = 128  # This many connections can wait while the process restarts.
RESTART_INTERVAL_S = 5.0  # This limits the loop time that a crash loop can waste.
STOP_TIMEOUT_S = 1.0  # The process has nothing to save, so it is killed if it does not exit at once.
BIND_TIMEOUT_S = 3.0  # The HTTP process of a node that was just killed takes a moment to release the port.
BIND_RETRY_S = 0.05
# The module must keep its name, because a running node may restart it after another version has been installed.
PROGRAM = (sys.executable, "-P", "-m", "rewind_node.admin.http")

log = structlog.get_logger()


def bind(address: str, timeout_s: float = BIND_TIMEOUT_S) -> socket.socket:
    """Return a socket listening on `host:port`, or raise `AddressUnavailableError` or `UsageError`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return listen("--http-listen", address, BACKLOG)
        except AddressUnavailableError:
            if time.monotonic() > deadline:
                raise
        time.sleep(BIND_RETRY_S)


class AdminProcess:
    """The admin HTTP process at `host:port`. The loop calls `publish`. `now` is a monotonic clock in seconds."""

    def __init__(
        self,
        host: str,
        port: int,
        options: HttpOptions = HttpOptions(),  # noqa: B008 - it is frozen
        *,
        program: Sequence[str] = PROGRAM,
        now: Callable[[], float] = time.monotonic,
        bind_timeout_s: float = BIND_TIMEOUT_S,
    ) -> None:
        """Check the certificate and bind the address first, so that mistakes are reported early, then start."""
        if options.tls:
            read_certificate(*options.tls)
        self._options = options
        self._program = program
        self._now = now
        self._socket = bind(join(host, port), bind_timeout_s)
        self._process: subprocess.Popen[bytes] | None = None
        self._started_at = 0.0
        self._unsent = memoryview(b"")  # The rest of a partly written snapshot.
        self.channel = Channel()
        self._start()

    @property
    def pid(self) -> int | None:
        """The process's ID, None while there is none."""
        return self._process.pid if self._process else None

    def publish(self, snapshot: dict[str, Any]) -> bool:
        """Send a snapshot, and return whether it was accepted. Neither blocks nor raises."""
        if not self._alive() or not self._flush():
            return False
        try:
            packed = msgpack.packb(snapshot)
        except (TypeError, ValueError, OverflowError) as error:
            log.warning("a snapshot could not be packed, so HTTP shows an older one", error=str(error))
            return False
        self._unsent = memoryview(LENGTH.pack(len(packed)) + packed)
        self._flush()
        return True

    def close(self) -> None:
        """Stop the process and release the address."""
        if self._process:
            self._stop(self._process)
            self._process = None
        self.channel.close()
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _alive(self) -> bool:
        """Return whether there is a process to write to. Restart a dead one if the restart interval has passed."""
        if self._process and (code := self._process.poll()) is not None:
            log.warning("the admin process ended, HTTP is not answered until it is back", exit_code=code)
            self._stop(self._process)
            self._process = None
        if self._process is None and self._now() - self._started_at >= RESTART_INTERVAL_S:
            self._start()
        return self._process is not None

    def _start(self) -> None:
        self._started_at = self._now()
        self._unsent = memoryview(b"")
        try:
            with self.channel.open() as child_end:
                sockets = [self._socket.fileno(), child_end.fileno()]
                self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                    [*self._program, *map(str, sockets), json.dumps(asdict(self._options))],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    pass_fds=sockets,
                    bufsize=0,
                )
        except OSError as error:
            log.warning("the admin process could not be started", error=str(error))
            return
        assert self._process.stdin is not None
        pipe = self._process.stdin.fileno()
        fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_NONBLOCK)
        # On macOS, or over the user's pipe memory limit, the pipe stays at 64 KiB and needs more writes.
        with suppress(AttributeError, OSError):
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def _flush(self) -> bool:
        """Write the rest of the last snapshot, and return whether all of it was written."""
        assert self._process is not None
        assert self._process.stdin is not None
        try:
            while self._unsent:
                written = self._process.stdin.write(self._unsent)
                if not written:  # The pipe is full.
                    return False
                self._unsent = self._unsent[written:]
        except OSError:  # The process has just died. The next `publish` notices that.
            return False
        return True

    def _stop(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdin is not None
        with suppress(OSError):
            process.stdin.close()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def snapshot(state: State, *, with_status: bool = True) -> dict[str, Any]:
    """Return the state that the HTTP process serves without lookups.

    `appended` has, by node ID, how many events that node has committed as a leader, and when it reported that, by this
    node's monotonic clock. `tokens_behind` is the error text for unknown tokens while the map may be outdated.

    Most snapshots have no status document, because building it twice a second would be a third of an idle node's work,
    and more with many partitions. The HTTP process asks for one when a request needs it. The metrics of `contexts`
    come with it.
    """
    reasons = reasons_not_ready(state)
    reports = state.peers.current_reports(state.now_us)
    appended = {
        node: [each.status.appended, each.heard_us]
        for node, each in reports.items()
        if each.status.appended is not None
    }
    with_document = {}
    if with_status:
        measure_status(state, document := status(state))
        with_document = {"status": document, "contexts": context_table(state)}
    return {
        "ready": not reasons,
        "reasons": reasons,
        "vanished": vanished_peers(state),
        **with_document,
        "metrics": state.metrics.snapshot(),
        "tokens": list(state.map.access.tokens.values()) if state.map else [],
        "tokens_behind": "" if is_map_current(state) else NOT_CURRENT,
        "appended": {**appended, state.me.id: [state.metrics.events_appended, state.now_us]},
    }


def snapshot_when_removed(reason: str) -> dict[str, Any]:
    """Return the snapshot of a removed node that waits. It has no tokens, because it would not learn of revocations."""
    return {
        "ready": False,
        "reasons": [reason],
        "removed": reason,
        "status": {},
        "metrics": {"counters": {}, "gauges": {}, "histograms": {}},
        "tokens": [],
        "tokens_behind": reason,
        "appended": {},
    }
