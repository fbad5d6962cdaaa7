"""Work on a data file in a process of its own, which the file may end, and not ours.

LMDB follows what stands on its pages. It checks much of it, but not each length and offset: a flipped bit can lead it
beyond the file (SIGBUS), beyond its memory (SIGSEGV) or to an assertion (SIGABRT). Nothing within the process can tell
of that, so another one does.

The offline dump works like this. A node does not: it reads and writes in every turn, and following each page itself
before LMDB does would cost it more than the read. There such a page ends the node, with the signal as its exit code.
Nothing wrong is served, the other nodes go on, and deploy/RUNBOOK.md says what to do.
"""

import faulthandler
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection

from rewind_cluster.errors import DamagedError
from rewind_node.storage.errors import StorageFailedError

Work = Callable[[Callable[[str], object]], None]  # it is given what takes its lines

ENDS_BY_DAMAGE = frozenset({signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV})


def run_isolated(work: Work, take: Callable[[str], object]) -> None:
    """Do `work` in a process forked from this one, which must have no other threads; hand `take` its lines.

    What `work` raises is raised here. Raises `DamagedError` if the process was ended by what it has read.
    """
    context = get_context("fork")
    lines, told = context.Pipe(duplex=False)
    process = context.Process(target=_work, args=(work, lines, told))
    process.start()
    told.close()
    try:
        with suppress(EOFError):  # it has ended, or was ended in the middle of a line
            while True:
                line = lines.recv()
                if isinstance(line, Exception):
                    raise line
                take(line)
        process.join()
    finally:
        process.kill()  # whoever took the lines may have had enough
        process.join()
        lines.close()
    assert process.exitcode is not None
    assert process.exitcode <= 0, "all that was raised there is raised here"
    if process.exitcode:
        raise _end(-process.exitcode)


def _work(work: Work, lines: Connection, told: Connection) -> None:
    lines.close()  # so that it breaks when the process that waits has ended
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C is answered by the process that waits
    faulthandler.disable()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # a failed assertion of LMDB's is told by its signal, in one line
    try:
        work(told.send)
    except BrokenPipeError:
        pass
    except Exception as error:  # noqa: BLE001 - raised again where somebody can answer it
        told.send(error)


def _end(number: int) -> DamagedError | StorageFailedError:
    name = signal.Signals(number).name
    if number in ENDS_BY_DAMAGE:
        return DamagedError(f"a page leads nowhere: following it ended the process that reads ({name})")
    return StorageFailedError(f"the process that reads was ended by {name}; start again")
