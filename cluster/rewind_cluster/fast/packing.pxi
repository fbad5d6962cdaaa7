# Native fast paths that pack what a turn writes: `rewind_cluster.entry.build_entry`, and a record of the journal.

cdef enum:  # Part of the stored format, so they never change; see `rewind_node.storage.engine.journal`.
    SECTOR_BYTES = 512
    JOURNAL_GENERATION_AT = 1
    JOURNAL_NUMBER_AT = 9
    JOURNAL_LENGTH_AT = 13
    JOURNAL_CHECKSUM_AT = 17
    JOURNAL_HEAD_CHECKSUM_AT = 21
    JOURNAL_HEAD_BYTES = 25


cdef inline int put_fixed(bytearray buffer, Py_ssize_t start, int size, uint64_t number) except -1:
    cdef Py_ssize_t place
    for place in range(start + size - 1, start - 1, -1):
        buffer[place] = <uint8_t>number
        number >>= 8
    return expect(number == 0)


def build_entry(reference, kind, Entry, term, index, timestamp, previous, body, context, position, count, has_tags):
    cdef bytearray header = bytearray(BODY_AT)
    cdef bytes own, before, sealed
    cdef Py_ssize_t place
    try:
        own, before = body_digest(<bytes?>body), <bytes?>previous
        expect(len(before) == 16)
        header[0], header[FORMAT_AT] = RECORDS_KIND, ENTRY_FORMAT
        put_fixed(header, FORMAT_AT + 1, 2, has_tags)
        put_fixed(header, CONTEXT_AT, 4, context)
        put_fixed(header, TERM_AT, 8, term)
        put_fixed(header, INDEX_AT, 8, index)
        put_fixed(header, POSITION_AT, 8, position)
        put_fixed(header, COUNT_AT, 4, count)
        put_fixed(header, BODY_BYTES_AT, 4, len(body))
        put_fixed(header, TIMESTAMP_AT, 8, timestamp)
    except (Unusual, TypeError, OverflowError):
        return reference(term, index, timestamp, previous, body, context, position, count, has_tags)
    for place in range(16):
        header[BODY_DIGEST_AT + place], header[PREVIOUS_DIGEST_AT + place] = <uint8_t>own[place], <uint8_t>before[place]
    put_fixed(header, BODY_CHECKSUM_AT, 4, number_at(own, 0, 4))
    sealed = bytes(header)
    put_fixed(header, HEADER_CHECKSUM_AT, 4, crc32_of_slice(sealed, 0, HEADER_CHECKSUM_AT, 0))
    digest, data = body_digest(sealed[:BODY_CHECKSUM_AT]), b"".join((header, body))
    return Entry(kind, context, term, index, position, count, timestamp, previous, digest, data, index, 0)


def pack_record(reference, tuple markers, checksum_of, uint64_t generation, uint32_t number, bytes payload):
    cdef Py_ssize_t sectors = (JOURNAL_HEAD_BYTES + len(payload) + SECTOR_BYTES - 2) // (SECTOR_BYTES - 1), sector
    cdef Py_ssize_t start = JOURNAL_HEAD_BYTES + sectors
    cdef uint8_t first_marker, marker
    if start > SECTOR_BYTES:
        return reference(generation, number, payload)
    cdef bytearray record = bytearray(sectors * SECTOR_BYTES)
    first_marker, marker = markers[generation % <uint64_t>len(markers)]
    put_fixed(record, JOURNAL_GENERATION_AT, 8, generation)
    put_fixed(record, JOURNAL_NUMBER_AT, 4, number)
    put_fixed(record, JOURNAL_LENGTH_AT, 4, len(payload))
    put_fixed(record, JOURNAL_CHECKSUM_AT, 4, checksum_of(payload))
    put_fixed(record, JOURNAL_HEAD_CHECKSUM_AT, 4, checksum_of(record[:JOURNAL_HEAD_CHECKSUM_AT]))
    record[start : start + len(payload)] = payload
    for sector in range(1, sectors):
        record[JOURNAL_HEAD_BYTES + sector] = record[sector * SECTOR_BYTES]
        record[sector * SECTOR_BYTES] = marker
    record[0] = first_marker
    return record
