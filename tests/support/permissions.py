"""File modes that also count for root, so that a test meets the system's own errors whoever runs it."""

import ctypes
import os
from contextlib import contextmanager

CAPABILITY_VERSION_3 = 0x20080522
IGNORE_MODES = 1 << 1 | 1 << 2  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH


@contextmanager
def forbidden(path, mode=0):
    """Give a path a mode, which this thread, and the threads and forks that it starts, must obey."""
    libc, before = ctypes.CDLL(None), path.stat().st_mode
    header, sets = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective = sets[0]
    path.chmod(mode)
    try:
        sets[0] = effective & ~IGNORE_MODES
        assert libc.capset(header, sets) == 0
        assert not os.access(path, os.R_OK | os.X_OK, effective_ids=True)
        yield
    finally:
        sets[0] = effective
        assert libc.capset(header, sets) == 0
        path.chmod(before)
