"""The commands of `rewind-node` that each operating system can run.

On macOS, `fsync` does not empty the drive's cache, so a power cut can lose acknowledged events. Nodes run there only
as children of `dev` and `demo`.
"""

import os
import sys
from collections.abc import Sequence

LOCAL_CLUSTER_COMMANDS = ("dev", "demo")
LINUX_COMMANDS = ("run", "dump", "recover", "restore")  # A key can be made on any system.
PARENT_VARIABLE = "_REWIND_DEV_PID"  # `dev` and `demo` give their nodes their own process ID in it.
HELP = {"--help", "-h"}


def refusal(arguments: Sequence[str]) -> str | None:
    """Return why this system cannot run a command line, or None if it can."""
    command = arguments[0] if arguments else ""
    if sys.platform == "linux" or HELP & {*arguments}:
        return None
    if command not in LINUX_COMMANDS and not _starts_local_cluster(arguments):
        return None
    if sys.platform == "darwin":
        if command in LOCAL_CLUSTER_COMMANDS or os.environ.get(PARENT_VARIABLE) == str(os.getppid()):
            return None
        reason = ", where a sync is not durable" if command == "run" else ""
        working = "`rewind-node dev`"
    else:
        reason, working = "", "`rewind-node dev --memory`"
    place = "WSL 2" if sys.platform == "win32" else "a virtual machine"
    return (
        f"a node needs Linux, and this system is {sys.platform}{reason}; run it in {place} or a container "
        f"(deploy/container/compose.yaml starts three). {working}, the client library and `rewind` work here"
    )


def failure_hint(arguments: Sequence[str]) -> str:
    """Return what to add to the error of a command line: the way out, if a local cluster has failed on macOS."""
    if sys.platform == "linux" or not _starts_local_cluster(arguments):
        return ""
    return "; if it does not work on this system, `rewind-node dev --memory` runs one node without files"


def _starts_local_cluster(arguments: Sequence[str]) -> bool:
    return bool(arguments) and arguments[0] in LOCAL_CLUSTER_COMMANDS and "--memory" not in arguments
