"""The ZeroMQ context that the clients of a process share.

A context has two threads. With one context for all clients, the thread that does the I/O handles the messages of many
connections each time that it wakes. So nothing that one client does or omits may block that thread.

The context ends with its last reference, so a process whose clients are closed has none of its threads and descriptors
left. A forked child never uses its parent's context, whose threads it lacks, and pyzmq does not terminate it there.

There is no lock, because a fork or a finalizer could find it held. If two threads connect at the same moment and each
creates a context, both work.
"""

import os
import weakref
from contextlib import suppress

import zmq

from rewind.errors import Unavailable
from rewind_cluster.util.open_files import TOO_MANY_FILES, lacks_descriptors

NO_DESCRIPTORS = f"{TOO_MANY_FILES}: a client needs at least four for each node"
CONTEXT_DESCRIPTORS = 8  # A context takes five on Linux, and so many on macOS.


def check_descriptors(count: int) -> None:
    """Raise `Unavailable` unless this process can open so many more descriptors."""
    if lacks_descriptors(count):
        raise Unavailable(NO_DESCRIPTORS)


class SharedContext:
    """A ZeroMQ context. Hold this object until all sockets that were made from `zmq` are closed."""

    def __init__(self) -> None:
        check_descriptors(CONTEXT_DESCRIPTORS)
        self.pid = os.getpid()
        self.zmq: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        # The default of 1,023 sockets would be reached by about a hundred stores.
        self.zmq.set(zmq.MAX_SOCKETS, self.zmq.get(zmq.SOCKET_LIMIT))
        # The I/O thread blocks when a monitor's queue is full, as it would be behind a stalled event loop.
        self.zmq.setsockopt(zmq.RCVHWM, 0)
        self.zmq.setsockopt(zmq.LINGER, 0)
        weakref.finalize(self, self.zmq.destroy).atexit = False  # an exiting program must not wait for its sockets
        # The first socket starts the threads, and ZeroMQ ends the process if they lack descriptors. So that is done
        # right after the check.
        with suppress(zmq.ZMQError):
            self.zmq.socket(zmq.PAIR).close()


# The key is a process ID, because Python's at-fork hooks do not run under servers that fork in C.
_contexts: weakref.WeakValueDictionary[int, SharedContext] = weakref.WeakValueDictionary()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_contexts.clear)  # A descendant may get the ID of an ancestor that has exited.


def shared_context() -> SharedContext:
    """Return this process's context, which is new if no store holds one. May raise `Unavailable`."""
    context = _contexts.get(os.getpid())
    if context is None:
        context = _contexts[os.getpid()] = SharedContext()
    return context
