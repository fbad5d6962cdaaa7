# The native decoder of the events that a client receives, for `rewind.core.base.rows`.

cdef extern from "Python.h":
    void untrack "PyObject_GC_UnTrack"(object)


def decode_chunk(reference, Event, partition, stream, frame, reverse):
    try:
        return Decoder(Event, partition, frame, reverse).chunk(stream)
    except (ValueError, TypeError):
        pass
    return reference(partition, stream, frame, reverse)


def decode_range(reference, Event, EventList, row_events_max, partition, frame, low, high, event_filter, reverse):
    try:
        events = Decoder(Event, partition, frame, reverse).range(low, high, event_filter, row_events_max)
        return EventList(partition, events, len(events), len(frame))
    except (ValueError, TypeError, OverflowError):
        pass
    return reference(partition, frame, low, high, event_filter, reverse)


@cython.final
@cython.internal
cdef class Decoder:
    """The decoder of one frame of rows."""

    cdef object Event, partition
    cdef bint reverse
    cdef Walk walk
    cdef EventCursor events
    cdef list decoded

    def __cinit__(self, Event, Py_ssize_t partition, bytes frame not None, bint reverse):
        self.Event, self.partition, self.reverse = Event, partition, reverse
        self.walk, self.events, self.decoded = new_walk(frame), EventCursor(), []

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

    cdef list range(self, uint64_t low, uint64_t high, event_filter, uint64_t row_events_max):
        """Decode the positions above `low` up to `high`. Each row narrows these bounds for the next."""
        cdef Walk walk = self.walk, offsets = new_walk(walk.data)
        cdef PartCursor parts = PartCursor()
        cdef bytes prefix = event_filter.prefix.encode()
        cdef uint64_t ahead, offset, number, last, first = 0, row_count = walk.array_length()
        types = None if event_filter.types is None else frozenset(event_filter.types)
        for row in range(row_count):
            expect(walk.array_length() == 7)
            position, timestamp = walk.number(), walk.number()
            expect(1 <= position <= BASE_MAX and timestamp <= BASE_MAX)
            offset_count = -1 if walk.skip_nil() else walk.array_length()
            offsets.place = walk.place
            for _ in range(offset_count):
                expect(walk.number() <= OFFSET_MAX)
            parts.open(walk, len(walk.data), BASE_MAX >> 1)
            expect(offset_count < 0 or (offset_count == parts.length and not parts.counts_at))
            # The rows to come are assumed to be like those so far, so that little is decoded in vain.
            expect(len(self.decoded) + parts.event_count <= row_events_max * max(row + 1, row_count // 8))
            expect(self.open_events() == parts.event_count)
            number, last = 0, low
            for _ in range(parts.restart()):
                parts.advance()
                expect(parts.starts_with(prefix))
                stream = parts.stream()
                for ahead in range(parts.count):
                    offset = number if offset_count < 0 else offsets.number()
                    expect(last < position + offset <= high)
                    last = position + offset
                    first, number = first if number else last, number + 1
                    kind = self.add_event(stream, parts.version + ahead, last, timestamp + offset)
                    expect(types is None or kind in types)
            low, high = (low, first - 1) if self.reverse else (last, high)
            self.end_row(number)
        expect(walk.at_end())
        return self.decoded

    cdef uint64_t open_events(self) except 0:
        size = self.walk.bytes_length()
        return self.events.open(self.walk.data, self.walk.place - size, self.walk.place)

    cdef str add_event(self, str stream, uint64_t version, uint64_t position, uint64_t timestamp):
        """Decode the next event, and return its type."""
        cdef EventCursor events = self.events
        events.advance()
        kind, data = events.type(), events.data()
        fields = stream, version, kind, data, timestamp, position, self.partition, events.id(), events.metadata()
        event = new_tuple(self.Event, fields)
        untrack(event)  # It holds no container, so the garbage collector need not scan it. Python does so for tuples.
        self.decoded.append(event)
        return kind

    cdef inline int end_row(self, Py_ssize_t count) except -1:
        if self.reverse and count > 1:
            self.decoded[-count:] = self.decoded[-count:][::-1]
        return 0
