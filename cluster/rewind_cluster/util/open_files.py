"""The limit of open files, whose usual 1,024 are too few for a program with many connections."""

import sys
from contextlib import suppress


def raise_open_files_limit(wanted: int) -> int:
    """Raise the soft limit of this process and its future children toward `wanted`, and return how many it allows."""
    if sys.platform == "win32":
        return wanted
    import resource  # noqa: PLC0415 - Windows has neither the module nor the limit

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (wanted if each == resource.RLIM_INFINITY else min(wanted, each) for each in limits)
    with suppress(ValueError, OSError):  # macOS refuses limits that it reports as allowed.
        if soft < hard:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, limits[1]))
        return hard
    return soft
