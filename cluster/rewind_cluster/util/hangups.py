"""SIGHUP, which ends a long-running program only if it has a terminal.

Without one, the signal comes from a hook that asks for a reload, after a log's rotation or a certificate's renewal.
Rewind needs no reload, and systemd would take a death by SIGHUP for a clean end, and not start the program again.
"""

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress


@contextmanager
def ignoring_hangups() -> Iterator[None]:
    """Ignore SIGHUP within the block, unless the process has a controlling terminal."""
    with ExitStack() as stack:
        if sys.platform != "win32" and not _has_terminal():
            with suppress(ValueError):  # Only the main thread may change a signal.
                stack.callback(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_IGN))
        yield


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True
