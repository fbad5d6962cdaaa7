# cython: language_level=3, boundscheck=True, nonecheck=True, initializedcheck=True, infer_types=True, auto_pickle=False
"""Twins of functions in Python, see `rewind_cluster.fast`. What each does is said where its reference stands.

The rule: no pointers, no memory of its own, no unchecked casts of objects. Cython checks each index and each type, so
whatever a disk or a stranger has made of the input ends in an exception.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

cdef extern from *:
    const uint32_t SOURCES_CHECKSUM  # defined by the build

cdef object new_tuple = tuple.__new__  # makes a named tuple without a function of Python's


def built_from():
    """Return the checksum of the sources that this was built from."""
    return SOURCES_CHECKSUM


include "names.pxi"
include "index.pxi"
include "records.pxi"
include "parts.pxi"
include "events.pxi"
