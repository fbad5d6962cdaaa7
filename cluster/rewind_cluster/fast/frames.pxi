# The native readers' part of `rewind_node.storage.base.compression`. They get a log's rows as they are stored.

cdef enum:  # Part of the stored format, so they never change; see RFC 8878, section 3.1.1.
    FRAME_MAGIC = 0x28B52FFD
    FRAME_DESCRIPTOR_AT = 4
    FRAME_SIZE_AT = 5
    SHORT_FRAME = 0x20  # Its content's size has one byte.
    LONG_FRAME = 0x60  # The size has two bytes, is little-endian, and counts from 256.
    FRAME_TRAILER = 0xFFFF
    FRAME_BYTES_MIN = 7


cdef inline Py_ssize_t frame_size(bytes data) except -1:
    """Return the `plain_size` of a row that `is_compressed`, and otherwise 0."""
    if data is None or len(data) < FRAME_BYTES_MIN or number_at(data, 0, 4) != FRAME_MAGIC:
        return 0
    if number_at(data, len(data) - 2, 2) != FRAME_TRAILER:
        return 0
    if number_at(data, FRAME_DESCRIPTOR_AT, 1) == LONG_FRAME:
        return number_at(data, FRAME_SIZE_AT, 1) + 256 * (1 + number_at(data, FRAME_SIZE_AT + 1, 1))
    return number_at(data, FRAME_SIZE_AT, 1) if number_at(data, FRAME_DESCRIPTOR_AT, 1) == SHORT_FRAME else 0
