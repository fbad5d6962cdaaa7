# The only access to `bytes` that Cython does not check. Each function checks its whole slice once, in `slice_at`
# or `take`.
#
# Cython would check each byte, and create three objects for each slice. That is a third of the cost of a small entry.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from libc.string cimport memchr, memcmp, memcpy

cdef extern from "Python.h":
    int resize "PyByteArray_Resize"(object, Py_ssize_t) except -1
    # These borrow their argument. Counting its references would take longer than a step of a `Walk` does.
    Py_ssize_t size_of "PyBytes_GET_SIZE"(PyObject *)
    const char *start_of "PyBytes_AS_STRING"(PyObject *)

cdef uint64_t EACH_BYTE = 0x0101010101010101
cdef uint32_t CRC_POLYNOMIAL = 0xEDB88320  # zlib's CRC-32, repeated so that a build needs no zlib headers.
cdef uint32_t CRC_START = 0xFFFFFFFF
# The tables of a slicing-by-8 CRC. Their bounds are not checked, so they are indexed only by `uint8_t`.
cdef uint32_t[8][256] CRC_OF = [[shifted(byte, bits) for byte in range(256)] for bits in range(8, 72, 8)]


cdef inline const uint8_t *slice_at(bytes data, Py_ssize_t start, Py_ssize_t stop) except NULL:
    if not 0 <= start <= stop <= len(data):
        raise IndexError
    return <const uint8_t *>PyBytes_AS_STRING(data) + start


cdef inline const uint8_t *take(Walk walk, uint64_t size) except NULL:
    """Move a walk over its next bytes, and return them."""
    cdef uint64_t start = walk.place, length = 0 if walk.data is None else size_of(<PyObject *>walk.data)
    expect(start <= length and size <= length - start)
    walk.place = start + size
    return <const uint8_t *>start_of(<PyObject *>walk.data) + start


cdef inline uint64_t take_number(Walk walk, int size):
    return big_endian(take(walk, size), size)


cdef inline uint64_t number_at(bytes data, Py_ssize_t start, int size):
    return big_endian(slice_at(data, start, start + size), size)


cdef inline uint64_t big_endian(const uint8_t *at, int size) noexcept:
    cdef uint64_t value = 0
    cdef int place
    for place in range(size):
        value = value << 8 | at[place]
    return value


cdef inline bint has_at(bytes data, Py_ssize_t start, bytes part, Py_ssize_t size) except -1:
    """Return whether the first `size` bytes of `part` are in `data` at `start`."""
    return not memcmp(slice_at(data, start, start + size), slice_at(part, 0, size), size)


cdef inline int compare_slices(
    bytes data, Py_ssize_t start, Py_ssize_t stop, bytes other, Py_ssize_t other_start, Py_ssize_t other_stop
) except -2:
    """Return -1, 0 or 1 if a slice sorts before, with or after another."""
    cdef Py_ssize_t size = stop - start, other_size = other_stop - other_start, order
    order = memcmp(slice_at(data, start, stop), slice_at(other, other_start, other_stop), min(size, other_size))
    order = order or size - other_size
    return (order > 0) - (order < 0)


cdef inline Py_ssize_t find_nul(bytes data, Py_ssize_t start, Py_ssize_t stop) except -1:
    """Return the place of the first zero byte in a slice, or its end."""
    cdef const uint8_t *at = slice_at(data, start, stop)
    cdef const uint8_t *found = <const uint8_t *>memchr(at, 0, stop - start)
    return stop if found == NULL else start + (found - at)


cdef inline bint is_printable(bytes data, Py_ssize_t start, Py_ssize_t stop) except -1:
    cdef const uint8_t *at = slice_at(data, start, stop)
    cdef Py_ssize_t place
    cdef uint64_t word
    for place in range(0, stop - start - 7, 8):  # Only a byte outside the range sets a high bit in one of the terms.
        memcpy(&word, at + place, 8)
        if (word | word + EACH_BYTE | word - EACH_BYTE * c' ') & EACH_BYTE << 7:
            return False
    for place in range(stop - start & ~7, stop - start):
        if not c' ' <= at[place] <= c'~':
            return False
    return True


cdef inline bytes cut(bytes data, Py_ssize_t start, Py_ssize_t stop):
    return PyBytes_FromStringAndSize(<const char *>slice_at(data, start, stop), stop - start)


cdef inline int append_slice(bytearray buffer, bytes data, Py_ssize_t start, Py_ssize_t stop) except -1:
    cdef const uint8_t *part = slice_at(data, start, stop)
    cdef Py_ssize_t size = len(buffer)
    resize(buffer, size + stop - start)
    memcpy(<char *>buffer + size, part, stop - start)
    return 0


cdef uint32_t shifted(uint32_t crc, int bits) noexcept:
    for _ in range(bits):
        crc = crc >> 1 ^ (CRC_POLYNOMIAL if crc & 1 else 0)
    return crc


cdef uint32_t crc32(bytes data):
    return crc32_of_slice(data, 0, len(data), 0)


cdef uint32_t crc32_of_slice(bytes data, Py_ssize_t start, Py_ssize_t stop, uint32_t before):
    """Return the checksum of a slice, continued from that of the bytes `before`."""
    cdef const uint8_t *at = slice_at(data, start, stop)
    cdef uint32_t crc = before ^ CRC_START
    cdef Py_ssize_t place
    cdef uint8_t a, b, c, d
    for place in range(stop - start >> 3):
        a, b, c, d = at[0] ^ crc, at[1] ^ crc >> 8, at[2] ^ crc >> 16, at[3] ^ crc >> 24
        crc = CRC_OF[3][at[4]] ^ CRC_OF[2][at[5]] ^ CRC_OF[1][at[6]] ^ CRC_OF[0][at[7]]
        crc ^= CRC_OF[7][a] ^ CRC_OF[6][b] ^ CRC_OF[5][c] ^ CRC_OF[4][d]
        at += 8
    for place in range(stop - start & 7):
        crc = crc >> 8 ^ CRC_OF[0][<uint8_t>(at[place] ^ crc)]
    return ~crc
