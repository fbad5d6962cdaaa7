"""An imitation of macOS for each Python that has this folder in its `PYTHONPATH`: what only Linux has is taken away.

The kernel stays Linux, so this says nothing about macOS's sockets and file systems.
"""

import ctypes
import importlib
import resource
import select
import sys
import sysconfig

LACKING = {
    "fcntl": "F_GETPIPE_SZ F_SETPIPE_SZ",
    "os": "O_DIRECT O_PATH POSIX_FADV_WILLNEED eventfd fdatasync memfd_create pipe2 posix_fadvise posix_fallocate "
    "sched_getaffinity",
    "resource": "RUSAGE_THREAD prlimit",
    "socket": "MSG_NOSIGNAL TCP_INFO TCP_KEEPIDLE TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME",
}
LACKING_IN_LIBC = ("fallocate", "fallocate64", "prctl")
OPEN_FILES_AT_FIRST, OPEN_FILES_MAX = 256, 3000  # The hard limit reads as infinite, but more is refused.
# These have code for each system, which they choose when they are imported.
LIBRARIES = ("asyncio", "click", "psutil", "urllib.request", "uuid", "zmq", "zoneinfo")


def _imitate_libc():
    find = ctypes.CDLL.__getitem__

    def find_unless_lacking(library, name):
        if name in LACKING_IN_LIBC:
            raise AttributeError(f"symbol not found: {name}")
        return find(library, name)

    ctypes.CDLL.__getitem__ = find_unless_lacking


def _imitate_open_files():
    get, put, files = resource.getrlimit, resource.setrlimit, resource.RLIMIT_NOFILE
    _, hard = get(files)

    def put_unless_high(kind, limits):
        if kind == files and not 0 <= limits[0] <= OPEN_FILES_MAX:
            raise ValueError("current limit exceeds maximum limit")
        put(kind, (limits[0], hard) if kind == files else limits)

    put(files, (OPEN_FILES_AT_FIRST, hard))
    resource.getrlimit = lambda kind: (get(kind)[0], resource.RLIM_INFINITY) if kind == files else get(kind)
    resource.setrlimit = put_unless_high


def _hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


del select.epoll  # first, because `selectors` looks for it when it is imported
for name in LIBRARIES:
    importlib.import_module(name)
for module, names in LACKING.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
sysconfig.get_config_vars()
_imitate_libc()
_imitate_open_files()
sys.addaudithook(_hide_proc)
sys.platform = "darwin"
