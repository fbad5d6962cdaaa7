"""The limit of open files, whose usual 1,024 are too few for a program with many connections."""

import errno
import os
import sys
from contextlib import ExitStack, suppress

MACOS_OPEN_MAX = 10_240  # what macOS allows each process by default
SHORTAGE_ERRNOS = errno.EMFILE, errno.ENFILE
TOO_MANY_FILES = "this process has too many open files, so raise `ulimit -n`"


def lacks_descriptors(count: int = 1) -> bool:
    """Return whether this process cannot open so many more files or sockets now."""
    with ExitStack() as opened:
        try:
            for _ in range(count):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            return error.errno in SHORTAGE_ERRNOS
    return False


def raise_open_files_limit(wanted: int) -> int:
    """Raise the soft limit of this process and its future children toward `wanted`, and return how many it allows."""
    if sys.platform == "win32":
        return wanted
    import resource  # noqa: PLC0415 - Windows has neither the module nor the limit

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, attempt = (wanted if each == resource.RLIM_INFINITY else min(wanted, each) for each in limits)
    while attempt > soft:
        with suppress(ValueError, OSError):  # macOS refuses limits that it reports as allowed.
            resource.setrlimit(resource.RLIMIT_NOFILE, (attempt, limits[1]))
            return attempt
        attempt = MACOS_OPEN_MAX if attempt > MACOS_OPEN_MAX else attempt // 2
    return soft
