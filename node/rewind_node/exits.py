"""The reasons for a node to exit early, each with the exit code that operators and scripts rely on.

    NodeExit                      code
    ├── UsageError                   2  an option is missing, wrong or contradicts another
    ├── AddressUnavailableError      3  one of the addresses is in use, or not there yet
    ├── ForeignClusterError          5  the data directory belongs to another cluster
    └── RemovedNodeError             8  the cluster has removed this node, or was itself replaced

Codes 4, 6 and 7 belong to storage errors; see `rewind_node.storage.base.errors`.

A supervisor restarts a node unless the code is 2, 5, 6 or 8, which are reserved for permanent errors.

A message is one line that says what is wrong and what to do. `rewind_node.cli` prints it; nobody prints a traceback.
"""

INTERNAL_ERROR = 1  # a bug in Rewind, or an unexpected error from the operating system


class NodeExit(Exception):  # noqa: N818 - an exit, as `SystemExit` is one
    """Base of all reasons to exit. `message` is one line for the operator."""

    code: int = INTERNAL_ERROR

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class UsageError(NodeExit):
    """An option is missing, wrong, or contradicts another."""

    code = 2


class AddressUnavailableError(NodeExit):
    """A node cannot listen on one of its addresses now, because it is in use or not assigned to the machine yet."""

    code = 3


class ForeignClusterError(NodeExit):
    """The data directory, or the seeds, belong to another cluster."""

    code = 5


class RemovedNodeError(NodeExit):
    """The cluster has removed this node, or a switch has replaced the cluster: others have the data."""

    code = 8
