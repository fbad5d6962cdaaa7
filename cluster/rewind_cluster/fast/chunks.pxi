# The native fast path of `rewind_node.partition.indexes.stream_cache`, which copies packed rows without decoding them.


def advance_chunk(reference, bytes packed, version, list newer):
    cdef Walk walk = new_walk(packed)
    cdef Py_ssize_t start = 0, count = 0, left
    cdef uint64_t first_version = 0, first_position = 0, previous = 0, wanted
    cdef bytes head
    try:
        expect(type(version) is int and len(newer) <= 1)
        wanted = version + 1
        for left in range(walk.array_length(), 0, -1):
            row_at = walk.place
            expect(walk.array_length() == 4)
            row_version = walk.number()
            position = walk.number()
            walk.number()  # the timestamp
            walk.bytes_length()
            expect(row_version > previous)
            previous = row_version
            if row_version <= wanted:
                start, count, first_version, first_position = row_at, left + len(newer), row_version, position
        expect(walk.at_end() and 0 < count <= 0xFFFF)
    except (Unusual, OverflowError):
        return reference(packed, version, newer)
    head = bytes([FIXED_ARRAY + count] if FIXED_ARRAY + count < FIXED_TEXT else [ARRAY_16, count >> 8, count & 0xFF])
    return first_version, first_position, b"".join((head, memoryview(packed)[start:], pack(newer[0]) if newer else b""))
