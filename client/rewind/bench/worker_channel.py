"""The client process's end of the channel to its parent: lines on standard input and standard output.

The process exits when its standard input closes, and so whenever its parent exits. After an error it reports one line
and does no more work.
"""

import asyncio
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import asdict

from rewind.bench.tasks import TaskResult
from rewind.bench.timeline import Interval
from rewind.errors import RewindError

EXIT_TIMEOUT_S = 3.0  # The time allowed for closing a store. The parent waits a little longer.
EXIT_HELD_UP = 1
Lines = asyncio.Queue[str]


def first_line() -> str:
    """Read the first line, which configures this process, before there is an event loop."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and then stops this process.
    line = sys.stdin.readline()
    if not line:
        sys.exit(0)  # The parent has exited already.
    return line


async def serve(work: Callable[[Lines], Awaitable[None]]) -> None:
    """Run `work` on a queue of the input lines, and cancel it when standard input closes."""
    lines: Lines = asyncio.Queue()
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    # Standard input is read in a thread, so that even work that blocks the loop cannot outlive the parent.
    threading.Thread(target=_listen, args=(loop, lines, ended), name="standard input", daemon=True).start()
    working = asyncio.ensure_future(_guarded(work, lines))
    await ended.wait()
    working.cancel()
    await asyncio.gather(working, return_exceptions=True)


def _listen(loop: asyncio.AbstractEventLoop, lines: Lines, ended: asyncio.Event) -> None:
    for line in sys.stdin:
        loop.call_soon_threadsafe(lines.put_nowait, line)
    loop.call_soon_threadsafe(ended.set)
    time.sleep(EXIT_TIMEOUT_S)
    # A blocking call is holding up the event loop, and the parent no longer waits for its result.
    os._exit(EXIT_HELD_UP)


async def _guarded(work: Callable[[Lines], Awaitable[None]], lines: Lines) -> None:
    try:
        await work(lines)
    except (RewindError, OSError) as error:
        _send({"error": f"{type(error).__name__}: {error}"})


def send_ready() -> None:
    """Report that this process is ready for the next line."""
    _send({"said": "ready"})


def send_interval(interval: Interval) -> None:
    """Report an interval of a running load."""
    _send({"interval": interval})


def send_outcome(outcome: TaskResult) -> None:
    """Report a task's result."""
    _send({"outcome": asdict(outcome)})


def _send(what: dict[str, object]) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()
