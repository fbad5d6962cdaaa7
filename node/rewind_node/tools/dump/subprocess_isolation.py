"""Subprocess isolation for reading a data file whose corruption could crash the reader.

LMDB validates much of a page, but not every length and offset. A flipped bit can send it beyond the file (SIGBUS),
beyond its memory (SIGSEGV) or into an assertion (SIGABRT). Only another process can report such a crash.

The offline dump uses this. A node does not: it reads and writes in every loop iteration, and validating each page
before LMDB reads it would cost more than the read. Such a page kills the node, with the signal as its exit code.
Nothing wrong is served, the other nodes keep running, and docs/operate/runbook.md says what to do.
"""

import faulthandler
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.errors import StorageFailedError

Work = Callable[[Callable[[str], object]], None]  # The work is called with a function that receives its output lines.

CORRUPTION_SIGNALS = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV})


def run_isolated(work: Work, on_line: Callable[[str], object]) -> None:
    """Run `work` in a fork of this process, which must have no other threads, and pass its lines to `on_line`.

    Exceptions of `work` are re-raised here. Raises `DamagedError` if the data crashed the subprocess.
    """
    context = get_context("fork")
    lines, sender = context.Pipe(duplex=False)
    process = context.Process(target=_work, args=(work, lines, sender))
    process.start()
    sender.close()
    try:
        with suppress(EOFError):  # The subprocess has exited, or was killed in the middle of a line.
            while True:
                line = lines.recv()
                if isinstance(line, Exception):
                    raise line
                on_line(line)
        process.join()
    finally:
        process.kill()  # `on_line` may have raised before the last line.
        process.join()
        lines.close()
    assert process.exitcode is not None
    assert process.exitcode <= 0, "all that was raised there is raised here"
    if process.exitcode:
        raise _error_for_signal(-process.exitcode)


def _work(work: Work, lines: Connection, sender: Connection) -> None:
    lines.close()  # Otherwise the pipe would not break when the parent exits.
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # The parent handles Ctrl-C.
    faulthandler.disable()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # Silence LMDB's assertions, because the parent reports the signal.
    try:
        work(sender.send)
    except BrokenPipeError:
        pass
    except Exception as error:  # noqa: BLE001 - re-raised in the parent
        sender.send(error)


def _error_for_signal(number: int) -> DamagedError | StorageFailedError:
    name = signal.Signals(number).name
    if number in CORRUPTION_SIGNALS:
        return DamagedError(f"a page leads nowhere: following it ended the process that reads ({name})")
    return StorageFailedError(f"the process that reads was ended by {name}; start again")
