"""The descriptor reserve: file descriptors that client connections may not use.

ZeroMQ accepts connections for as long as there are descriptors. But connections to other nodes, the admin process and
the store can need some at any time. So the highest descriptors are reserved, in two steps:

1. Normally the process's soft limit (`RLIMIT_NOFILE`) excludes the reserve, so that no burst of connections can use it.
2. When that limit is nearly reached, new clients are blocked, and only then is the limit raised to include the reserve.
"""

import fcntl
import os
import resource
import sys
from collections.abc import Callable

from rewind_cluster.util.open_files import raise_open_files_limit
from rewind_node.exits import UsageError
from rewind_node.network.listening import QUEUE_MAX
from rewind_node.network.send_queues import start_tracking

# Twice the maximum number of clients, because they can reconnect before their old connections close.
DESCRIPTORS_WANTED = 8192
RESERVE_MAX = 256  # A cluster of nine needs 40 for its links, and the admin process a handful. See also `queue_max`.
RESERVE_SHARE = 4  # If the process may have only few descriptors, a quarter of them are reserved.
FREE_MIN = 8  # New clients are blocked when fewer descriptors than this are free.
DESCRIPTORS_MIN = 64  # A single node needs 28, and five more for each other node.


class DescriptorReserve:
    """The manager of this process's soft descriptor limit. Create it before clients can connect.

    The hard limit can be changed from outside (`prlimit`), so it is read each time.
    """

    def __init__(self) -> None:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # macOS refuses limits below its hard one, which is infinite.
        self._wanted = (
            max(soft, DESCRIPTORS_WANTED) if sys.platform == "linux" else raise_open_files_limit(DESCRIPTORS_WANTED)
        )
        self.is_in_use = False
        if self._total < DESCRIPTORS_MIN:
            raise UsageError(f"{self._total} file descriptors are too few for a node; raise LimitNOFILE, or ulimit -n")
        self._set_limit()
        start_tracking()

    @property
    def _total(self) -> int:
        """The number of descriptors that this process may have."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return self._wanted if hard == resource.RLIM_INFINITY else min(self._wanted, hard)

    @property
    def size(self) -> int:
        """The number of reserved descriptors."""
        return min(RESERVE_MAX, self._total // RESERVE_SHARE)

    @property
    def queue_max(self) -> int:
        """The number of clients that may wait to be accepted.

        The reserve must have room for twice this number. Waiting clients are accepted even after new ones are blocked,
        and so are as many more whose TCP handshake had begun. The latter receive nothing, and reconnect after ZeroMQ's
        handshake timeout.
        """
        return min(QUEUE_MAX, self.size // 3)

    def check(self, admit_clients: Callable[[bool], None]) -> bool:
        """Check the free descriptors, block or admit new clients, and return whether they are blocked."""
        if not self.is_in_use and not self._has_free(FREE_MIN):
            admit_clients(False)
            self.is_in_use = True
            self._set_limit()
        elif self.is_in_use and self._has_free(self.size // 2):
            self.is_in_use = False
            self._set_limit()
            admit_clients(True)
        return self.is_in_use

    def _set_limit(self) -> None:
        """Set the soft limit: with the reserve while it is in use, otherwise without."""
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (self._total if self.is_in_use else self._total - self.size, hard))

    def _has_free(self, count: int) -> bool:
        """Return whether `count` descriptors below the reserve are free. Listing the open ones would be far slower."""
        end = self._total - self.size
        lowest = 0
        for _ in range(count):
            try:
                # Duplicating any descriptor, here standard input, returns the lowest free number from `lowest` on.
                free = fcntl.fcntl(0, fcntl.F_DUPFD_CLOEXEC, lowest)
            except OSError:  # No descriptor is free from `lowest` on.
                return False
            os.close(free)
            if free >= end:
                return False
            lowest = free + 1
        return True
