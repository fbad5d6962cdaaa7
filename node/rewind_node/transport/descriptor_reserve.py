"""The file descriptors that clients may not use.

ZeroMQ accepts connections for as long as there are descriptors. Other nodes, the admin process and the store can need
some at any time, so the last ones are kept from clients in two steps:

    0 … ─── for all ─── … soft limit ─── the reserve ─── … all that this process may have

Normally the process's soft limit ends before the reserve, so that no burst of connections can use it. When that limit
is near, new clients are blocked first, and only then is the limit raised.
"""

import fcntl
import os
import resource
from collections.abc import Callable

from rewind_node.exits import UsageError
from rewind_node.transport.listening import QUEUE_MAX

DESCRIPTORS_WANTED = 8192  # twice the maximum of clients, which can reconnect before their old connections close
RESERVE_MAX = 256  # a cluster of nine takes 40 for its links, the admin process a handful; and see `queue_max`
RESERVE_SHARE = 4  # of a process that may have few: a quarter
NEAR = 8  # so few are left when clients are kept out
DESCRIPTORS_MIN = 64  # a node alone takes 21, and five more for each other one


class DescriptorReserve:
    """The manager of this process's soft descriptor limit. Create it before clients can connect.

    The hard limit can be changed from outside (`prlimit`), so it is read each time.
    """

    def __init__(self) -> None:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._wanted = max(soft, DESCRIPTORS_WANTED)
        self.is_open = False
        if self._all < DESCRIPTORS_MIN:
            raise UsageError(f"{self._all} file descriptors are too few for a node; raise LimitNOFILE, or ulimit -n")
        self._set_limit()

    @property
    def _all(self) -> int:
        """How many descriptors this process may have."""
        return min(self._wanted, resource.getrlimit(resource.RLIMIT_NOFILE)[1])

    @property
    def size(self) -> int:
        """How many of them clients may not use."""
        return min(RESERVE_MAX, self._all // RESERVE_SHARE)

    @property
    def queue_max(self) -> int:
        """How many clients may wait to be accepted.

        They are accepted even after new clients are blocked, and so are as many again whose TCP handshake had begun.
        The latter receive nothing, and reconnect after ZeroMQ's handshake timeout.
        """
        return min(QUEUE_MAX, self.size // 3)

    def look(self, admit_clients: Callable[[bool], None]) -> bool:
        """Check the free descriptors, block or admit new clients, and return whether they are blocked."""
        if not self.is_open and not self._has_free(NEAR):
            admit_clients(False)
            self.is_open = True
            self._set_limit()
        elif self.is_open and self._has_free(self.size // 2):
            self.is_open = False
            self._set_limit()
            admit_clients(True)
        return self.is_open

    def _set_limit(self) -> None:
        """Let this process have all of its descriptors, or all but the reserve."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (self._all if self.is_open else self._all - self.size, hard))

    def _has_free(self, count: int) -> bool:
        """Return whether so many descriptors below the reserve are free. To list all that are open takes far longer."""
        end = self._all - self.size
        lowest = 0
        for _ in range(count):
            try:
                free = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, lowest)
            except OSError:  # none is free from `lowest` on
                return False
            os.close(free)
            if free >= end:
                return False
            lowest = free + 1
        return True
