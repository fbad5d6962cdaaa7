# The native fast path that reads one stream's part of a record, for `rewind_node.partition.stream_reader`.
#
# It makes all the checks of the Python reference in one pass over the entry, and calls the reference if one fails.

cdef enum:  # offsets in an entry, see `rewind_cluster.entry`
    POSITION_AT = 24
    TIMESTAMP_AT = 40
    HEADER_CHECKSUM_AT = 84
    BODY_AT = 88


def read_part(
    reference, ChunkRow, pack, digest, uint64_t run_kind, Py_ssize_t id_bytes, Py_ssize_t stream_max,
    uint64_t version_max, bytes data, offset, length, str stream, first_version, event_count,
):
    cdef Walk walk = Walk(data)
    cdef Py_ssize_t run_at, run_end, events_at, part_count, number, start
    try:
        walk.skip(HEADER_CHECKSUM_AT)
        expect(walk.read(4) == crc32(data[:HEADER_CHECKSUM_AT]))

        walk.skip(offset)
        expect(walk.array_length() == 4 and walk.number() == run_kind)
        checksum = walk.number()
        payload = walk.bytes_of(data)
        run_end = walk.place
        events = walk.bytes_of(data)
        expect(walk.place == BODY_AT + offset + length and checksum == digest(events, digest(payload)))
        run_at, events_at = run_end - len(payload), walk.place - len(events)

        walk.place = run_at
        expect(walk.array_length() == 8)
        for _ in range(3):  # session, first sequence number, low-water mark
            walk.number()
        events_before = <object>walk.number()
        part_count = walk.array_length()
        number = find_part(walk, data, part_count, stream.encode(), first_version, stream_max, version_max)
        start = part_start(walk, part_count, number, event_count)
        skip_parts_of_appends(walk, part_count)
        expect(walk.place == run_end)

        walk.place = events_at
        columns = slice_events(walk, data, id_bytes, start, start + event_count)
        expect(walk.place == events_at + len(events))

        walk.place = POSITION_AT
        position = events_before + start + <object>walk.read(8)
        walk.place = TIMESTAMP_AT
        timestamp = events_before + start + <object>walk.read(8)
        return ChunkRow(first_version, position, timestamp, events if columns is None else pack(columns))
    except (ValueError, OverflowError):
        pass
    return reference(data, offset, length, stream, first_version, event_count)


cdef bint skip_nil(Walk walk):
    """Skip the next value if it is nil, and return whether it was."""
    if walk.read(1) == NIL:
        return True
    walk.place -= 1
    return False


cdef Py_ssize_t find_part(
    Walk walk, bytes data, Py_ssize_t part_count, bytes name, uint64_t first_version, Py_ssize_t stream_max,
    uint64_t version_max,
) except -1:
    """Skip a run's streams and versions, and return the number of the last part that has these."""
    cdef Py_ssize_t number, size, found = -1
    cdef set of_stream = set()
    for number in range(part_count):
        size = walk.printable_length()
        expect(size <= stream_max)
        if size == len(name) and data.startswith(name, walk.place - size):
            of_stream.add(number)
    expect(walk.array_length() == part_count)
    for number in range(part_count):
        version = walk.number()
        expect(1 <= version <= version_max)
        if version == first_version and number in of_stream:
            found = number
    expect(found >= 0)
    return found


cdef Py_ssize_t part_start(Walk walk, Py_ssize_t part_count, Py_ssize_t wanted, uint64_t event_count) except -1:
    """Skip a run's counts, and return how many events precede a part that has `event_count`."""
    cdef Py_ssize_t number, start = 0
    if skip_nil(walk):
        expect(event_count == 1)
        return wanted
    expect(walk.array_length() == part_count)
    for number in range(part_count):
        count = walk.number()
        expect(1 <= count <= 0xFFFF and (number != wanted or count == event_count))
        if number < wanted:
            start += count
    return start


cdef int skip_parts_of_appends(Walk walk, Py_ssize_t part_count) except -1:
    cdef uint64_t left = part_count
    if not skip_nil(walk):
        for _ in range(walk.array_length()):
            count = walk.number()
            expect(1 <= count <= left)
            left -= count
        expect(left == 0)
    return 0


cdef tuple slice_events(Walk walk, bytes data, Py_ssize_t id_bytes, Py_ssize_t start, Py_ssize_t stop):
    """Skip events, and return the columns of those from `start` to before `stop`, or None if these are all."""
    cdef Py_ssize_t number, size, count, ids_at, ids_size
    expect(walk.array_length() == 4)
    ids_size = walk.bytes_length()
    ids_at = walk.place - ids_size
    count = walk.array_length()
    expect(stop <= count and ids_size == count * id_bytes)
    if stop - start == count:
        stop = start  # nothing is copied
    types, datas, metadatas = [], [], []
    for number in range(count):
        size = walk.printable_length()
        if start <= number < stop:
            types.append(data[walk.place - size : walk.place].decode())
    expect(walk.array_length() == count)
    for number in range(count):
        size = walk.bytes_length()
        if start <= number < stop:
            datas.append(data[walk.place - size : walk.place])
    if not skip_nil(walk):
        expect(walk.array_length() == count)
        for number in range(count):
            size = -1 if skip_nil(walk) else walk.bytes_length()
            if start <= number < stop:
                metadatas.append(None if size < 0 else data[walk.place - size : walk.place])
    if not types:
        return None
    ids = data[ids_at + start * id_bytes : ids_at + stop * id_bytes]
    return ids, types, datas, metadatas if any(metadatas) else None
