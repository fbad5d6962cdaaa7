# Native fast paths that decode records, for `rewind_cluster.records` and `rewind_cluster.columns`.
#
# They know the few forms of msgpack that this program writes. Any other raises `Unusual`, and goes to the reference.

cimport cython

from msgpack import unpackb

cdef enum:  # The first bytes of msgpack values.
    FIXED_NUMBER_MAX = 0x7F
    FIXED_ARRAY = 0x90
    FIXED_TEXT = 0xA0
    NIL = 0xC0
    BYTES_8 = 0xC4
    BYTES_32 = 0xC6
    NUMBER_8 = 0xCC
    NUMBER_64 = 0xCF
    TEXT_8 = 0xD9
    ARRAY_16 = 0xDC


class Unusual(ValueError):
    """Input that a fast path leaves to its reference."""


cdef inline int expect(bint is_usual) except -1:
    if not is_usual:
        raise Unusual
    return 0


@cython.final
@cython.internal
cdef class Walk:
    """A cursor in msgpack data. Each step consumes one value, or the header of an array."""

    cdef bytes data
    cdef Py_ssize_t place

    cdef inline bint at_end(self):
        return self.place == len(self.data)

    cdef inline Py_ssize_t skip(self, uint64_t size) except -1:
        take(self, size)
        return size

    cdef inline int byte(self) except -1:
        return take_number(self, 1)

    cdef inline bytes last(self, Py_ssize_t size):
        """Return the bytes that were just skipped."""
        return cut(self.data, self.place - size, self.place)

    cdef inline bint skip_nil(self) except -1:
        """Skip the next value if it is nil, and return whether it was."""
        if self.byte() == NIL:
            return True
        self.place -= 1
        return False

    cdef inline uint64_t number(self):
        head = self.byte()
        if head <= FIXED_NUMBER_MAX:
            return head
        expect(NUMBER_8 <= head <= NUMBER_64)
        return take_number(self, 1 << head - NUMBER_8)

    cdef uint64_t sum_of_counts(self, Py_ssize_t length):
        cdef uint64_t total = 0
        for _ in range(length):
            count = self.number()
            expect(1 <= count <= 0xFFFF)
            total += count
        return total

    cdef inline Py_ssize_t array_length(self) except -1:
        head = self.byte()
        if head == ARRAY_16:
            return take_number(self, 2)
        expect(FIXED_ARRAY <= head < FIXED_TEXT)
        return head - FIXED_ARRAY

    cdef inline Py_ssize_t bytes_length(self) except -1:
        head = self.byte()
        expect(BYTES_8 <= head <= BYTES_32)
        return self.skip(take_number(self, 1 << head - BYTES_8))

    cdef bytes next_bytes(self):
        return self.last(self.bytes_length())

    cdef inline Py_ssize_t text_length(self) except -1:
        head = self.byte()
        expect(FIXED_TEXT <= head < NIL or head == TEXT_8)
        return self.skip(self.byte() if head == TEXT_8 else head - FIXED_TEXT)

    cdef Py_ssize_t printable_length(self) except -1:
        size = self.text_length()
        expect(is_printable(self.data, self.place - size, self.place))
        return size

    cdef Py_ssize_t name_length(self) except -1:
        """Skip a text that is valid UTF-8 and has no NUL."""
        size = self.text_length()
        expect(is_printable(self.data, self.place - size, self.place) or "\0" not in self.last(size).decode("utf-8"))
        return size


cdef inline Walk new_walk(bytes data=b""):
    cdef Walk walk = Walk.__new__(Walk)
    walk.data = data
    return walk


def iterate_body(reference, Record, body):
    cdef Walk walk = new_walk(bytes(body))
    records = []
    try:
        while not walk.at_end():
            offset = walk.place
            expect(walk.array_length() == 4)
            kind = walk.number()
            walk.number()  # the checksum
            payload = unpackb(walk.next_bytes())
            events = walk.next_bytes()
            records.append(Record(offset, walk.place - offset, kind, payload, events))
    except (ValueError, TypeError):
        return reference(body)
    return iter(records)


def check_events(reference, Py_ssize_t id_bytes, Py_ssize_t type_max, Py_ssize_t data_max, packed, count):
    cdef Walk walk = new_walk(packed)
    try:
        expect(walk.array_length() == 4)
        ids_size = walk.bytes_length()
        length = walk.array_length()
        expect(0 < length == count and ids_size == length * id_bytes)
        for _ in range(length):
            expect(0 < walk.printable_length() <= type_max)
        expect(walk.array_length() == length)
        for _ in range(length):
            expect(walk.bytes_length() <= data_max)
        expect(walk.skip_nil() and walk.at_end())
        return 0
    except Unusual:
        pass
    return reference(packed, count)


cdef bint are_numbers(numbers, Py_ssize_t length, lowest, highest):
    if type(numbers) is not list or len(numbers) != length:
        return False
    for number in numbers:
        if type(number) is not int or not lowest <= number <= highest:
            return False
    return True


def unpack_run(reference, Run, Py_ssize_t stream_max, number_max, payload):
    if type(payload) is Run:
        return payload
    if type(payload) is list and len(payload) == 8:
        *numbers, streams, first_versions, counts, parts = payload
        if (
            are_numbers(numbers, 4, 0, number_max)
            and type(streams) is list
            and streams
            and are_plain(streams, stream_max)
            and are_numbers(first_versions, len(streams), 1, number_max)
            and (counts is None or are_numbers(counts, len(streams), 1, number_max))
            and parts is None
        ):
            return new_tuple(Run, payload)
    return reference(payload)
