# Native implementations that validate names and their slots, for `rewind_cluster.names`.


cdef bint is_plain(name, Py_ssize_t bytes_max):
    """Return whether this is a text of printable ASCII, neither empty nor too long, and without a partition key."""
    if type(name) is not str:
        return False
    cdef str text = name
    cdef Py_UCS4 letter
    for letter in text:
        if not " " <= letter <= "~" or letter == "{":
            return False
    return 0 < len(text) <= bytes_max


cdef bint are_plain(names, Py_ssize_t bytes_max):
    for name in names:
        if not is_plain(name, bytes_max):
            return False
    return True


def are_plain_names(Py_ssize_t bytes_max, names):
    return are_plain(names, bytes_max)


def are_in_slots(int64_t slots, checksums, int64_t start, int64_t stop):
    cdef int64_t checksum
    for checksum in checksums:
        if not start <= checksum % slots < stop:
            return False
    return True
