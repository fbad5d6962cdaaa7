# Native reads of a stream, from the blocks of the index to the packed reply; see `rewind_node.partition.reads.chunks`.

import zlib

cdef object long_crc32 = zlib.crc32  # For a whole block it is worth a Python call.

cdef enum:  # Part of the stored format, so they never change; see `rewind_node.storage.index.stream_blocks`.
    BLOCK_HEAD_BYTES = 4
    ROW_BYTES = 28
    SEAL_BYTES = 4


@cython.final
@cython.internal
cdef class BlockCursor:
    """A cursor in the blocks of a segment, which finds one stream's rows without making objects of the others."""

    cdef object engine, table
    cdef bytes name, value, following
    cdef Py_ssize_t start, stop  # The stream's rows are `value[start:stop]`.
    cdef bint may_continue  # No later name follows them in this block.

    def __cinit__(self, engine, table, bytes name not None):
        self.engine, self.table, self.name = engine, table, name

    cdef int seek(self, bytes segment, version) except -1:
        """Open the block in which the stream's row at a version would be."""
        cdef bytes suffix = self.name + b"\0" + version.to_bytes(8)
        key, value = self.engine.floor(self.table, segment + suffix)
        expect(key.startswith(segment))
        self.open(key, value)
        return expect(not self.following or self.following > suffix)

    cdef bint advance(self, bytes segment) except -1:
        """Open the next block if the stream may have rows there, and return whether it may."""
        if not self.may_continue or not self.following:
            return False
        following = self.following
        self.open(segment + following, self.engine.get(self.table, segment + following))
        expect(not self.following or self.following > following)
        return True

    cdef int open(self, bytes key, bytes value) except -1:
        cdef Py_ssize_t end = len(value) - SEAL_BYTES, count, place, name_end, last_at = 0, last_end = 0
        cdef int order = 0
        expect(end >= BLOCK_HEAD_BYTES and number_at(value, end, SEAL_BYTES) == long_crc32(value[:end], crc32(key)))
        count = number_at(value, 0, 2)
        self.start = self.stop = BLOCK_HEAD_BYTES + number_at(value, 2, 2)
        self.value, self.following, place = value, value[BLOCK_HEAD_BYTES : self.start], self.start + count * ROW_BYTES
        for _ in range(count):
            expect(place <= end)
            name_end = find_nul(value, place, end)
            if name_end > place:  # An empty name stands for the one before it.
                expect(compare_slices(value, last_at, last_end, value, place, name_end) <= 0)
                order = compare_slices(value, place, name_end, self.name, 0, len(self.name))
                last_at, last_end = place, name_end
            expect(last_end > 0)
            self.start += ROW_BYTES * (order < 0)
            self.stop += ROW_BYTES * (order <= 0)
            place = name_end + 1
        self.may_continue = order <= 0
        return expect(count > 0 and place == end + 1)


cdef inline unpack_row(StreamRow, bytes data, Py_ssize_t at):
    first_version, count, index = number_at(data, at, 8), number_at(data, at + 8, 4), number_at(data, at + 12, 8)
    return new_tuple(StreamRow, (first_version, count, index, number_at(data, at + 20, 4), number_at(data, at + 24, 4)))


def row_in(reference, StreamRow, table, engine, segment, name, version):
    cdef BlockCursor block = BlockCursor(engine, table, name)
    cdef uint64_t highest, previous = 0
    cdef Py_ssize_t at, found = 0
    try:
        highest = version
        block.seek(segment, version)
        for at from block.start <= at < block.stop by ROW_BYTES:
            expect(previous <= number_at(block.value, at, 8))
            previous = number_at(block.value, at, 8)
            found = at if previous <= highest else found
        return unpack_row(StreamRow, block.value, found) if found else None
    except (Unusual, TypeError, OverflowError):
        pass
    return reference(engine, segment, name, version)


@cython.final
@cython.internal
cdef class RestOfStream:
    """The index rows of a stream above a version. They must be consecutive, unexpired, and within a read's limits."""

    cdef bytearray packed
    cdef uint64_t after, head, count_max, bytes_left, expired_index

    def __cinit__(self, uint64_t after, uint64_t count_max, uint64_t bytes_max, uint64_t expired_index):
        self.packed, self.after, self.head = bytearray(), after, after
        self.count_max, self.bytes_left, self.expired_index = count_max, bytes_max, expired_index

    cdef int add(self, bytes data, Py_ssize_t start, Py_ssize_t stop) except -1:
        cdef Py_ssize_t at
        for at from start <= at < stop by ROW_BYTES:
            first, count, length = number_at(data, at, 8), number_at(data, at + 8, 4), number_at(data, at + 24, 4)
            expect(1 <= first <= BASE_MAX and count > 0 and number_at(data, at + 12, 8) > self.expired_index)
            if len(self.packed) or first + count - 1 > self.after:
                expect(first == self.head + 1 or (first <= self.head and not len(self.packed)))
                self.head = first + count - 1
                expect(self.head - self.after <= self.count_max and length < self.bytes_left)
                self.bytes_left -= length
                append_slice(self.packed, data, at, at + ROW_BYTES)
        return 0


def packed_chunk(
    reference, Chunk, StreamRow, StoredRuns, NotCachedError, table, tuple steps, Py_ssize_t rows_max, cached_bytes_max,
    store, index, context, str stream, after, count_max, bytes_max, reverse,
):
    cdef RestOfStream rest
    cdef BlockCursor block = BlockCursor(store.engine, table, stream.encode())
    cache, key, start, expired_index = index.cache, (index.partition, context, stream), after or 0, 0
    read_rows, trim_chunk = steps
    try:
        expect(not reverse and key not in cache.streams)
        if context in index.deletions.contexts:
            expired_index = index.deletions.watermark(context).index
            expect(index.deletions.of(context, stream) is None and not (expired_index and start))
        rest = RestOfStream(start, count_max, bytes_max, expired_index)
        segments, in_memory = index.streams.sources(context, stream, start, count_max)
        try:
            for segment in segments:
                block.seek(segment, start)
                rest.add(block.value, block.start, block.stop)
                while block.advance(segment):
                    rest.add(block.value, block.start, block.stop)
        except NotCachedError:
            # The lookups name only a stream's first block in each segment, and the miss may be at a further one.
            lookups = index.streams.lookups(context, stream, start, count_max)
            expect(store.engine.cache.await_rows(lookups) or store.engine.cache.may_extend_wait())
            raise
        if 0 < len(rest.packed) <= rows_max * ROW_BYTES:
            index.streams.keep_stored_rows(context, stream, bytes(rest.packed))
        for each in in_memory:
            rest.add(each, 0, len(each))
        packed_rows = bytes(rest.packed)
        rows = [unpack_row(StreamRow, packed_rows, at) for at in range(0, len(packed_rows), ROW_BYTES)]
        expect(len(rows) > 0)
        runs, numbered = StoredRuns(), zip(rows, range(len(rows), 0, -1))
        try:
            parts, left = read_rows(runs, store, index.partition, stream, numbered, 1, bytes_max)
        except NotCachedError:
            lookups = store.record_lookups(index.partition, rows, bytes_max)
            expect(len(rows) <= rows_max and store.engine.cache.await_rows(lookups))
            raise
        chunk = new_tuple(Chunk, (parts, rest.head, False, runs.opened_bytes, 1, 1))
        expect(left == 1 and trim_chunk(chunk, after, reverse=False) is chunk)
    except (Unusual, TypeError, OverflowError):
        pass
    else:
        packed = pack(parts)
        if cache.events_min <= rest.head - start and bytes_max > cached_bytes_max:
            cache.misses += 1
            cache.put(key, parts, rest.head, packed)
        return chunk, packed
    return reference(store, index, context, stream, after, count_max, bytes_max, reverse)
