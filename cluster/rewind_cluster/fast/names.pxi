# Native implementations that validate and hash names, for `rewind_cluster.names`.

cdef uint32_t CRC_POLYNOMIAL = 0xEDB88320  # zlib's CRC-32, repeated so that a build needs no zlib headers.
cdef uint32_t CRC_START = 0xFFFFFFFF
# The tables of a slicing-by-4 CRC. Their bounds are not checked, so they are indexed only by `uint8_t`.
cdef uint32_t[4][256] CRC_OF = [[shifted(byte, bits) for byte in range(256)] for bits in (8, 16, 24, 32)]


cdef uint32_t shifted(uint32_t crc, int bits) noexcept:
    for _ in range(bits):
        crc = crc >> 1 ^ (CRC_POLYNOMIAL if crc & 1 else 0)
    return crc


cdef uint32_t crc32(bytes data):
    return crc32_of_slice(data, 0, len(data), 0)


cdef uint32_t crc32_of_slice(bytes data, Py_ssize_t start, Py_ssize_t stop, uint32_t before):
    """Return the checksum of a slice, continued from that of the bytes `before`."""
    cdef uint32_t crc = before ^ CRC_START
    cdef Py_ssize_t place, in_fours = start + (stop - start & ~3)
    cdef uint8_t a, b, c, d
    for place in range(start, in_fours, 4):
        a, b, c, d = data[place], data[place + 1], data[place + 2], data[place + 3]
        a, b, c, d = a ^ crc, b ^ crc >> 8, c ^ crc >> 16, d ^ crc >> 24
        crc = CRC_OF[3][a] ^ CRC_OF[2][b] ^ CRC_OF[1][c] ^ CRC_OF[0][d]
    for place in range(in_fours, stop):
        a = data[place]
        crc = crc >> 8 ^ CRC_OF[0][<uint8_t>(a ^ crc)]
    return ~crc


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


def checksums_of(names):
    cdef str name
    return [crc32(name.encode()) for name in names]


def are_in_slots(int64_t slots, checksums, int64_t start, int64_t stop):
    cdef int64_t checksum
    for checksum in checksums:
        if not start <= checksum % slots < stop:
            return False
    return True
