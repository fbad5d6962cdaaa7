# The native decoder of the events that a client receives, for `rewind.core.base.rows`.

from itertools import chain

cdef Py_ssize_t LAZY_EVENTS = 16

cdef extern from "Python.h":
    void untrack "PyObject_GC_UnTrack"(object)


def decode_chunk(reference, Event, partition, stream, frame, reverse):
    try:
        return Decoder(Event, partition, frame, reverse).chunk(stream)
    except (ValueError, TypeError):
        pass
    return reference(partition, stream, frame, reverse)


def decode_range(
    reference, Event, EventList, row_events_max, partition, frame, low, high, event_filter, reverse, is_lazy
):
    cdef Decoder decoder
    try:
        decoder = Decoder(Event, partition, frame, reverse)
        count = decoder.verify_range(low, high, event_filter, row_events_max, is_lazy)
        events = LazyEvents(Event, partition, frame, reverse) if is_lazy else decoder.decoded
        return EventList(partition, events, count, len(frame))
    except (ValueError, TypeError, OverflowError):
        pass
    return reference(partition, frame, low, high, event_filter, reverse, is_lazy)


@cython.final
@cython.internal
cdef class LazyEvents:
    """The events of a verified frame. Each iteration decodes a few at a time, which so stay in the CPU's caches."""

    cdef tuple arguments

    def __cinit__(self, *arguments):
        self.arguments = arguments

    def __iter__(self):
        cdef Decoder decoder = Decoder(*self.arguments)
        decoder.walk.array_length()
        return chain.from_iterable(iter(decoder.next_events, []))


@cython.final
@cython.internal
cdef class Decoder:
    """The decoder of one frame of rows."""

    cdef object Event, partition
    cdef bint reverse
    cdef Walk walk, offsets
    cdef PartCursor parts
    cdef EventCursor events
    cdef list decoded
    cdef uint64_t position, timestamp  # those of the current row of a range
    cdef Py_ssize_t offsets_at  # 0 if that row has no offsets

    def __cinit__(self, Event, Py_ssize_t partition, bytes frame, bint reverse):
        self.Event, self.partition, self.reverse = Event, partition, reverse
        self.walk, self.events, self.decoded = new_walk(frame), EventCursor(), []
        self.offsets, self.parts = new_walk(frame), PartCursor()

    cdef list chunk(self, str stream):
        cdef Walk walk = self.walk
        cdef uint64_t ahead
        for _ in range(walk.array_length()):
            expect(walk.array_length() == 4)
            version, position, timestamp = walk.number(), walk.number(), walk.number()
            expect(max(version, position, timestamp) <= BASE_MAX)
            count = self.open_events()
            for ahead in range(count):
                self.add_event(stream, version + ahead, position + ahead, timestamp + ahead)
            self.end_row(count)
        expect(walk.at_end())
        return self.decoded

    cdef uint64_t verify_range(self, uint64_t low, uint64_t high, event_filter, uint64_t row_events_max, bint is_lazy):
        """Verify rows of the positions above `low` up to `high`, and return how many events they have.

        Each row narrows these bounds for the next. Unless it `is_lazy`, they are decoded too.
        """
        cdef PartCursor parts = self.parts
        cdef bytes prefix = event_filter.prefix.encode()
        cdef uint64_t position, number, last, count = 0, first = 0, row_count = self.walk.array_length()
        types = None if event_filter.types is None else frozenset(event_filter.types)
        for row in range(row_count):
            self.open_row()
            count += parts.event_count
            # The rows to come are assumed to be like those so far, so that little is decoded in vain.
            expect(count <= row_events_max * max(row + 1, row_count // 8))
            for _ in range(parts.restart() if prefix else 0):
                parts.advance()
                expect(parts.starts_with(prefix))
            last, types_at = low, self.events.types.place
            for number in range(parts.event_count):
                position = self.position + self.next_offset(number)
                expect(last < position <= high)
                first, last = first if number else position, position
                expect(types is None or self.events.types.last(self.events.types.text_length()).decode() in types)
            low, high = (low, first - 1) if self.reverse else (last, high)
            if not is_lazy:
                self.events.types.place = types_at
                self.decode_row()
        expect(self.walk.at_end())
        return count

    def next_events(self):
        """Decode some more rows of a verified range."""
        self.decoded = []
        while len(self.decoded) < LAZY_EVENTS and not self.walk.at_end():
            self.open_row()
            self.decode_row()
        return self.decoded

    cdef int open_row(self) except -1:
        cdef Walk walk = self.walk
        expect(walk.array_length() == 7)
        self.position = walk.number()
        self.timestamp = walk.number()
        expect(1 <= self.position <= BASE_MAX and self.timestamp <= BASE_MAX)
        offset_count = -1 if walk.skip_nil() else walk.array_length()
        self.offsets_at = 0 if offset_count < 0 else walk.place
        for _ in range(offset_count):
            expect(walk.number() <= OFFSET_MAX)
        self.parts.open(walk, len(walk.data), BASE_MAX >> 1)
        expect(offset_count < 0 or (offset_count == self.parts.length and not self.parts.counts_at))
        return expect(self.open_events() == self.parts.event_count)

    cdef inline uint64_t next_offset(self, uint64_t number):
        """Return the distance of an event from its row's position. The numbers must come in order, from 0."""
        if not number:
            self.offsets.place = self.offsets_at
        return self.offsets.number() if self.offsets_at else number

    cdef int decode_row(self) except -1:
        cdef PartCursor parts = self.parts
        cdef uint64_t ahead, offset, number = 0
        for _ in range(parts.restart()):
            parts.advance()
            stream = parts.stream()
            for ahead in range(parts.count):
                offset = self.next_offset(number)
                self.add_event(stream, parts.version + ahead, self.position + offset, self.timestamp + offset)
                number += 1
        return self.end_row(number)

    cdef uint64_t open_events(self) except 0:
        size = self.walk.bytes_length()
        return self.events.open(self.walk.data, self.walk.place - size, self.walk.place)

    cdef int add_event(self, str stream, uint64_t version, uint64_t position, uint64_t timestamp) except -1:
        cdef EventCursor events = self.events
        events.advance()
        kind, data = events.type(), events.data()
        fields = stream, version, kind, data, timestamp, position, self.partition, events.id(), events.metadata()
        event = new_tuple(self.Event, fields)
        untrack(event)  # It holds no container, so the garbage collector need not scan it. Python does so for tuples.
        self.decoded.append(event)
        return 0

    cdef inline int end_row(self, Py_ssize_t count) except -1:
        if self.reverse and count > 1:
            self.decoded[-count:] = self.decoded[-count:][::-1]
        return 0
