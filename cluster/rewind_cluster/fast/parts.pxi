# Native reads of one stream's parts, for `rewind_node.partition.reads.stream_reader`.


def read_part(
    reference, ChunkRow, stream_max, version_max, bytes data, offset, length, str stream, first_version, event_count
):
    cdef EntryCursor entry = EntryCursor(stream_max, version_max)
    try:
        entry.open(data)
        seek_record(entry, offset, length)
        ahead, events = cut_part(entry, stream.encode(), first_version, event_count)
        return ChunkRow(first_version, entry.position + ahead, entry.timestamp + ahead, events)
    except (ValueError, TypeError, OverflowError):
        pass
    return reference(data, offset, length, stream, first_version, event_count)


def read_parts(
    ChunkRow, stream_max, version_max, Py_ssize_t piece_bytes, log_table, log_key, open_frame,
    runs, store, partition, str stream, rows, enough, Py_ssize_t bytes_max,
):
    cdef EntryCursor entry = EntryCursor(stream_max, version_max)
    cdef bytes data, name = stream.encode()
    cdef uint64_t ahead
    cdef Py_ssize_t offset, length, size, last_offset = 0, opened_bytes = 0, other_bytes = runs.opened_bytes
    parts, remaining, last_index = [], None, None
    with store.engine.getter(log_table(partition)) as get:
        for row, remaining in rows:
            first_version, event_count, index, offset, length = row[:]  # A plain tuple is unpacked much faster.
            # The reference keeps large entries unpacked, because they may have many parts of the stream.
            data = get(log_key(index)) if length < piece_bytes else None
            size = frame_size(data)
            if size:  # The reference reads an entry in pieces, and reports a corrupt frame.
                data = (open_frame(data) or None) if size < piece_bytes else None
            try:
                expect(data is not None and len(data) < piece_bytes)
                entry.open(data)
                if entry.format == COMPACTED_FORMAT:
                    search_record(entry, name, first_version, event_count)
                    offset, length = 0, len(data)
                else:
                    seek_record(entry, offset, length)
                ahead, events = cut_part(entry, name, first_version, event_count)
                if entry.format == SPLIT_FORMAT:
                    ahead = entry.split_offset(ahead)
                part = ChunkRow(first_version, entry.position + ahead, entry.timestamp + ahead, events)
            except (ValueError, TypeError):
                part = None
            if part is None:
                compression = store.engine.compression
                size = -compression.decoded_bytes
                part = runs.part(store, partition, stream, row)
                size += compression.decoded_bytes
                other_bytes = runs.opened_bytes
            elif index != last_index or offset != last_offset:
                opened_bytes, last_index, last_offset = opened_bytes + length, index, offset
            opened_bytes += size
            parts.append(part)
            if remaining <= enough or opened_bytes + other_bytes >= bytes_max:
                break
    runs.opened_bytes += opened_bytes
    return parts, remaining


cdef int seek_record(EntryCursor entry, uint64_t offset, uint64_t length) except -1:
    """Move to the run that an index row points to."""
    entry.walk.place = BODY_AT
    entry.walk.skip(offset)
    start = entry.walk.place
    return expect(entry.next_run() and entry.record_at == start and <uint64_t>(entry.walk.place - start) == length)


cdef int search_record(EntryCursor entry, bytes name, uint64_t first_version, uint64_t event_count) except -1:
    """Verify a compacted entry, whose records have moved, and move to the run that has a part."""
    cdef Py_ssize_t found = 0
    verify_body(entry.data)
    while entry.next_run():
        if find_part(entry.parts, name, first_version, event_count) >= 0:
            found = entry.record_at
    entry.walk.place = found
    return expect(found > 0 and entry.next_run())


cdef int64_t find_part(PartCursor parts, bytes name, uint64_t first_version, uint64_t event_count) except -2:
    """Return how many events of a run precede a part, or -1 if the run does not have it."""
    cdef int64_t start = 0, found = -1
    for _ in range(parts.restart()):
        parts.advance()
        if parts.version < first_version + event_count and first_version < parts.version + parts.count:
            if parts.name_size == len(name) and parts.starts_with(name):
                expect(parts.version == first_version and parts.count == event_count)
                found = start
        start += parts.count
    return found


cdef tuple cut_part(EntryCursor entry, bytes name, uint64_t first_version, uint64_t event_count):
    """Verify the current run. Return how many of the entry's events precede a part of it, and the part's events."""
    cdef bytes packed = entry.packed_events()
    cdef uint64_t checksum = record_digest(packed, record_digest(cut(entry.data, entry.payload_at, entry.payload_end)))
    cdef int64_t number, start = find_part(entry.parts, name, first_version, event_count)
    expect(checksum == entry.checksum and start >= 0)
    events = entry.open_events()
    if event_count < entry.parts.event_count:
        own = []
        for number in range(start + <int64_t>event_count):
            events.advance()
            if number >= start:
                own.append(events.fields())
        packed = pack_fields(own)
    return entry.offset + start, packed
