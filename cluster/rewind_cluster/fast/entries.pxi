# The native reader of stored entries, on which `ranges.pxi`, `parts.pxi` and `rows.pxi` build.
#
# Its cursors verify what `rewind_cluster.entry`, `records` and `columns` do, but create no objects for what they pass.
# They raise `ValueError` for all that is corrupt or unusual, which their callers leave to the Python reference.

from msgspec.msgpack import Encoder
from xxhash import xxh3_64_intdigest, xxh3_128_digest

cdef object pack = Encoder().encode, record_digest = xxh3_64_intdigest, body_digest = xxh3_128_digest

cdef enum:  # Part of the stored format, so they never change; see `rewind_cluster.entry`.
    FORMAT_AT = 1
    FLAGS_AT = 3
    CONTEXT_AT = 4
    TERM_AT = 8
    INDEX_AT = 16
    POSITION_AT = 24
    COUNT_AT = 32
    BODY_BYTES_AT = 36
    TIMESTAMP_AT = 40
    BODY_DIGEST_AT = 48
    PREVIOUS_DIGEST_AT = 64
    BODY_CHECKSUM_AT = 80
    HEADER_CHECKSUM_AT = 84
    BODY_AT = 88
    COMPACTED_BODY_AT = 120
    TRAILER_END_BYTES = 24
    ID_BYTES = 16
    RECORDS_KIND = 3
    RUN_KIND = 1
    ENTRY_FORMAT = 1
    COMPACTED_FORMAT = 2
    SPLIT_FORMAT = 3

cdef Py_ssize_t COPIED_BYTES_MAX = 4096  # Up to this size, a copy is cheaper than a view.
cdef uint64_t OFFSET_MAX = 0xFFFFFFFF
cdef uint64_t BASE_MAX = 0xFFFF000000000000  # Offsets can be added to a number up to this without an overflow.


cdef int verify_header(bytes data) except -1:
    expect(len(data) >= BODY_AT and data[0] == RECORDS_KIND)
    return expect(number_at(data, HEADER_CHECKSUM_AT, 4) == crc32_of_slice(data, 0, HEADER_CHECKSUM_AT, 0))


cdef int verify_body(bytes data) except -1:
    body = cut(data, BODY_AT, len(data)) if len(data) <= COPIED_BYTES_MAX else memoryview(data)[BODY_AT:]
    cdef bytes digest = body_digest(body)
    expect(number_at(data, BODY_BYTES_AT, 4) == <uint64_t>(len(data) - BODY_AT))
    return expect(has_at(data, BODY_DIGEST_AT, digest, 16) and has_at(data, BODY_CHECKSUM_AT, digest, 4))


cdef decode_ordinary(kind, Entry, bytes data):
    verify_header(data)
    expect(data[FORMAT_AT] == ENTRY_FORMAT)
    verify_body(data)
    cdef object index = number_at(data, INDEX_AT, 8)
    return Entry(
        kind, number_at(data, CONTEXT_AT, 4), number_at(data, TERM_AT, 8), index, number_at(data, POSITION_AT, 8),
        number_at(data, COUNT_AT, 4), number_at(data, TIMESTAMP_AT, 8), data[PREVIOUS_DIGEST_AT:BODY_CHECKSUM_AT],
        body_digest(data[:BODY_CHECKSUM_AT]), data, index, 0,
    )


def decode(reference, kind, Entry, stored):
    try:
        return decode_ordinary(kind, Entry, stored)
    except (ValueError, TypeError):
        pass
    return reference(Entry, stored)


def decode_following(kind, Entry, entry, list frames, Py_ssize_t start):
    cdef bytes data
    cdef uint64_t index = entry.index, term = entry.term
    entries = []
    try:
        while start < len(frames):
            data, index, start = frames[start], index + 1, start + 1
            expect(len(data) >= BODY_AT and number_at(data, TERM_AT, 8) == term)
            expect(number_at(data, INDEX_AT, 8) == index > 0 and has_at(data, PREVIOUS_DIGEST_AT, entry.digest, 16))
            entries.append(entry := decode_ordinary(kind, Entry, data))
    except Unusual:
        pass
    return entries


cdef bint has_only_runs(bytes data) except -1:
    """Return whether a verified entry is ordinary, and all its records are appends."""
    cdef Walk walk = new_walk(data)
    try:
        walk.skip(BODY_AT)
        expect(data[FORMAT_AT] == ENTRY_FORMAT and number_at(data, COUNT_AT, 4))
        while not walk.at_end():
            expect(walk.array_length() == 4 and walk.number() == RUN_KIND)
            walk.number()  # the checksum
            walk.bytes_length()  # the payload
            walk.bytes_length()  # the events
    except Unusual:
        return False
    return True


def with_other_records(reference, entries):
    return reference([entry for entry in entries if not has_only_runs(entry.data)])


def count_deletions(reference, entries):
    return reference([entry for entry in entries if not has_only_runs(entry.data)])


@cython.final
@cython.internal
cdef class PartCursor:
    """A cursor in the three columns of a run's parts: streams, first versions and event counts."""

    cdef Walk streams, versions, counts
    cdef Py_ssize_t streams_at, versions_at, counts_at, length
    cdef uint64_t event_count
    # These describe the current part.
    cdef Py_ssize_t name_at, name_size
    cdef uint64_t version, count

    def __cinit__(self):
        self.streams, self.versions, self.counts = new_walk(), new_walk(), new_walk()

    cdef int open(self, Walk walk, Py_ssize_t stream_max, uint64_t version_max) except -1:
        """Verify and skip the columns at a walk's place."""
        self.streams.data = self.versions.data = self.counts.data = walk.data
        self.event_count = self.length = walk.array_length()
        self.streams_at, self.counts_at = walk.place, 0
        for _ in range(self.length):
            expect(0 < walk.name_length() <= stream_max)
        expect(walk.array_length() == self.length > 0)
        self.versions_at = walk.place
        for _ in range(self.length):
            expect(1 <= walk.number() <= version_max)
        if not walk.skip_nil():
            expect(walk.array_length() == self.length)
            self.counts_at = walk.place
            self.event_count = walk.sum_of_counts(self.length)
        return 0

    cdef inline Py_ssize_t restart(self) except -1:
        """Move before the first part, and return the number of parts."""
        self.streams.place, self.versions.place, self.counts.place = self.streams_at, self.versions_at, self.counts_at
        return self.length

    cdef inline int advance(self) except -1:
        self.name_size = self.streams.text_length()
        self.name_at = self.streams.place - self.name_size
        self.version = self.versions.number()
        self.count = self.counts.number() if self.counts_at else 1
        return 0

    cdef inline bint starts_with(self, bytes prefix) except -1:
        return len(prefix) <= self.name_size and has_at(self.streams.data, self.name_at, prefix, len(prefix))

    cdef inline str stream(self):
        return self.streams.data[self.name_at : self.streams.place].decode("utf-8")


@cython.final
@cython.internal
cdef class EventCursor:
    """A cursor in the four columns of packed events: IDs, types, data and metadata."""

    cdef Walk types, datas, metadatas
    cdef bint has_metadata
    cdef Py_ssize_t id_end, type_size, data_size, metadata_size  # The current event's values end where the walks are.

    def __cinit__(self):
        self.types, self.datas, self.metadatas = new_walk(), new_walk(), new_walk()

    cdef uint64_t open(self, bytes data, Py_ssize_t start, Py_ssize_t end) except 0:
        """Verify the events in a slice, move before the first, and return their number."""
        cdef Walk walk = self.metadatas
        self.types.data = self.datas.data = walk.data = data
        walk.place = start
        expect(walk.array_length() == 4)
        ids_size = walk.bytes_length()
        self.id_end = walk.place - ids_size
        count = walk.array_length()
        expect(0 < ids_size == count * ID_BYTES)
        self.types.place = walk.place
        for _ in range(count):
            walk.name_length()
        expect(walk.array_length() == count)
        self.datas.place = walk.place
        for _ in range(count):
            walk.bytes_length()
        self.has_metadata = not walk.skip_nil()
        expect(not self.has_metadata or walk.array_length() == count)
        metadatas_at = walk.place
        for _ in range(count if self.has_metadata else 0):
            if not walk.skip_nil():
                walk.bytes_length()
        expect(walk.place == end)
        walk.place = metadatas_at
        return count

    cdef inline int advance(self) except -1:
        self.id_end += ID_BYTES
        self.type_size, self.data_size, self.metadata_size = self.types.text_length(), self.datas.bytes_length(), -1
        if self.has_metadata and not self.metadatas.skip_nil():
            self.metadata_size = self.metadatas.bytes_length()
        return 0

    cdef inline bytes id(self):
        return cut(self.types.data, self.id_end - ID_BYTES, self.id_end)

    cdef inline str type(self):
        return self.types.data[self.types.place - self.type_size : self.types.place].decode("utf-8")

    cdef inline bytes data(self):
        return self.datas.last(self.data_size)

    cdef inline bytes metadata(self):
        return None if self.metadata_size < 0 else self.metadatas.last(self.metadata_size)

    cdef tuple fields(self):
        return self.id(), self.type(), self.data(), self.metadata()


cdef bytes pack_fields(list events):
    """Return packed events, given the `fields` of each."""
    if len(events) == 1:
        event_id, kind, data, metadata = events[0]
        return pack((event_id, (kind,), (data,), (metadata,) if metadata else None))
    ids, types, datas, metadatas = zip(*events)
    return pack((b"".join(ids), types, datas, metadatas if any(metadatas) else None))


@cython.final
@cython.internal
cdef class EntryCursor:
    """A cursor in the runs of an entry of any format."""

    cdef Py_ssize_t stream_max
    cdef uint64_t version_max
    cdef bytes data
    cdef Walk walk
    cdef int format
    cdef uint64_t first_index, index, position, count, timestamp
    cdef uint64_t split_count  # A split entry holds so many events. Their offsets follow `body_end`.
    cdef Py_ssize_t body_end
    # These describe the current run. Its record ends where the walk is.
    cdef PartCursor parts
    cdef EventCursor events
    cdef uint64_t checksum, offset
    cdef Py_ssize_t record_at, payload_at, columns_at, columns_end, payload_end, events_at

    def __cinit__(self, Py_ssize_t stream_max, uint64_t version_max):
        self.stream_max, self.version_max = stream_max, version_max
        self.walk, self.parts, self.events = new_walk(), PartCursor(), EventCursor()

    cdef int open(self, bytes data) except -1:
        """Verify an entry's header and any trailer, and move before its first record."""
        verify_header(data)
        self.data = self.walk.data = data
        self.walk.place, self.body_end, self.format = BODY_AT, len(data), data[FORMAT_AT]
        self.first_index = self.index = number_at(data, INDEX_AT, 8)
        self.position, self.timestamp = number_at(data, POSITION_AT, 8), number_at(data, TIMESTAMP_AT, 8)
        self.count = number_at(data, COUNT_AT, 4)
        expect(self.position <= BASE_MAX and self.timestamp <= BASE_MAX)
        if self.format == COMPACTED_FORMAT:
            self.walk.skip(COMPACTED_BODY_AT - BODY_AT)
            self.first_index, horizon = number_at(data, BODY_AT, 8), number_at(data, BODY_AT + 8, 8)
            expect(1 <= self.first_index <= self.index < horizon and (self.first_index == self.index or not self.count))
        elif self.format == SPLIT_FORMAT:
            self.split_count = number_at(data, len(data) - TRAILER_END_BYTES, 4)
            expect(BODY_AT + 4 * self.split_count + TRAILER_END_BYTES <= <uint64_t>len(data))
            self.body_end -= 4 * self.split_count + TRAILER_END_BYTES
            expect(number_at(data, len(data) - 4, 4) == crc32_of_slice(data, self.body_end, len(data) - 4, 0))
        else:
            expect(self.format == ENTRY_FORMAT)
        return 0

    cdef uint64_t split_offset(self, uint64_t number):
        """Return the distance of a split entry's event from the entry's first position."""
        expect(number < self.split_count)
        return number_at(self.data, self.body_end + 4 * number, 4)

    cdef bint next_run(self) except -1:
        """Move to the next run, and return whether there is one."""
        cdef Walk walk = self.walk
        while walk.place < self.body_end:
            self.record_at = walk.place
            expect(walk.array_length() == 4)
            kind = walk.number()
            self.checksum = walk.number()
            size = walk.bytes_length()
            self.payload_at, self.payload_end = walk.place - size, walk.place
            size = walk.bytes_length()
            self.events_at = walk.place - size
            expect(walk.place <= self.body_end)
            if kind == RUN_KIND:
                self.read_payload()
                return True
            unpackb(self.data[self.payload_at : self.payload_end])  # Other records only have to be readable.
        return False

    cdef int read_payload(self) except -1:
        cdef Walk walk = self.walk
        record_end, walk.place = walk.place, self.payload_at
        expect(walk.array_length() == 8)
        for _ in range(3):  # session, first sequence number, low-water mark
            walk.number()
        self.offset = walk.number()
        self.columns_at = walk.place
        self.parts.open(walk, self.stream_max, self.version_max)
        self.columns_end = walk.place
        expect(walk.skip_nil() or walk.sum_of_counts(walk.array_length()) == <uint64_t>self.parts.length)
        expect(walk.place == self.payload_end and self.offset <= OFFSET_MAX)
        walk.place = record_end
        return 0

    cdef EventCursor open_events(self):
        """Verify the run's events, and return a cursor before the first."""
        expect(self.events.open(self.data, self.events_at, self.walk.place) == self.parts.event_count)
        return self.events

    cdef inline bytes packed_events(self):
        return cut(self.data, self.events_at, self.walk.place)
