# The native check of a buffered event's lease, for `rewind.core.copies.read`.

from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

from time import clock_gettime_ns


def take_until(reference, events, clock_ns, until_ns):
    # Only the client's real clock can be read without calling it. Tests and the simulator give others.
    is_real = getattr(clock_ns, "func", None) is clock_gettime_ns and clock_ns.args == (CLOCK_MONOTONIC,)
    return TakeUntil(iter(events), until_ns) if is_real else reference(events, clock_ns, until_ns)


@cython.final
@cython.internal
cdef class TakeUntil:
    """An iterator that takes no more events from another once the system's monotonic clock has reached a time."""

    cdef object events
    cdef int64_t until_ns

    def __cinit__(self, events, int64_t until_ns):
        self.events, self.until_ns = events, until_ns

    def __iter__(self):
        return self

    def __next__(self):
        cdef timespec now
        if clock_gettime(CLOCK_MONOTONIC, &now) or <int64_t>now.tv_sec * 1_000_000_000 + now.tv_nsec >= self.until_ns:
            raise StopIteration
        return next(self.events)
