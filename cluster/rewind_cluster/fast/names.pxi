# Names and their checksums: twins for `rewind_cluster.names`.

cdef uint32_t CRC_POLYNOMIAL = 0xEDB88320  # zlib's, whose headers a build then does without
cdef uint32_t CRC_START = 0xFFFFFFFF
cdef uint32_t[256] CRC_TABLE = [crc_of_byte(byte) for byte in range(256)]  # only ever indexed by a byte


cdef uint32_t crc_of_byte(uint32_t crc) noexcept:
    for _ in range(8):
        crc = crc >> 1 ^ (CRC_POLYNOMIAL if crc & 1 else 0)
    return crc


cdef inline uint32_t crc_step(uint32_t crc, uint8_t byte) noexcept:
    return crc >> 8 ^ CRC_TABLE[<uint8_t>(crc ^ byte)]


cdef uint32_t crc32(bytes data):
    cdef uint32_t crc = CRC_START
    cdef uint8_t byte
    for byte in data:
        crc = crc_step(crc, byte)
    return ~crc


cdef bint is_plain(name, Py_ssize_t bytes_max):
    """Return whether this is a text of printable ASCII, neither empty nor too long, and without a tag."""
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
