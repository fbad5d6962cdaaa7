# Native decoding and matching of tags, for `rewind_cluster.tags` and for the reader in `ranges.pxi`.

cdef enum:
    MAP_16 = 0xDE
    TAGS_KEY_AT = 3
    TAGS_KEY_BYTES = 7

cdef uint64_t TAGS_KEY = int.from_bytes(b"\xd9\x05$tags")


cdef inline Py_ssize_t open_tags(Walk walk, Py_ssize_t start, Py_ssize_t end) except -1:
    """Move to the first tag of the metadata from `start` to `end`, and return the number of tags."""
    if end - start < TAGS_KEY_AT + TAGS_KEY_BYTES or number_at(walk.data, start, 1) != MAP_16:
        return 0
    walk.place = start + TAGS_KEY_AT
    return walk.array_length() if take_number(walk, TAGS_KEY_BYTES) == TAGS_KEY else 0


cdef list read_tags(Walk walk, Py_ssize_t start, Py_ssize_t end):
    tags = []
    for _ in range(open_tags(walk, start, end)):
        size = walk.text_length()
        tags.append(walk.data[walk.place - size : walk.place].decode("utf-8"))
    if tags:  # Further pairs may follow the list, but only if the map has them.
        expect(walk.place == end if number_at(walk.data, start + 1, 2) == 1 else walk.place <= end)
    return tags


cdef inline uint64_t tag_bits(bytes data, Py_ssize_t start, Py_ssize_t end):
    """Return the bits of an encoded tag in a Bloom filter of one word."""
    return filter_bits(crc32_of_slice(data, start, end, 0))


def tags_in(reference, metadata):
    try:
        return () if metadata is None else tuple(read_tags(new_walk(metadata), 0, len(metadata)))
    except (ValueError, TypeError):
        return reference(metadata)


@cython.final
@cython.internal
cdef class TagMatcher:
    """A `Query` that has tags, and no empty match."""

    cdef set types
    cdef dict by_tag
    cdef Walk walk
    cdef uint64_t filter  # It has the keys of `by_tag`, and saves decoding the tags of most other events.

    def __cinit__(self, query):
        self.types, self.by_tag, self.walk = query.types, query.by_tag, new_walk()
        for text in map(str.encode, self.by_tag):
            self.filter |= tag_bits(text, 0, len(text))

    cdef bint matches(self, EventCursor events) except -1:
        if self.types and events.type() in self.types:
            return True
        cdef Py_ssize_t end = events.metadatas.place, start = end - max(0, events.metadata_size)
        self.walk.data = events.metadatas.data
        if not self.may_match(start, end):
            return False
        tags = read_tags(self.walk, start, end)
        for tag in tags:
            for match in self.by_tag.get(tag, ()):
                if (not match.types or events.type() in match.types) and has_all(tags, match.tags):
                    return True
        return False

    cdef inline bint may_match(self, Py_ssize_t start, Py_ssize_t end) except -1:
        cdef Walk walk = self.walk
        cdef uint64_t bits
        for _ in range(open_tags(walk, start, end)):
            size = walk.text_length()
            bits = tag_bits(walk.data, walk.place - size, walk.place)
            if self.filter & bits == bits:
                return True
        return False


cdef inline bint has_all(list tags, frozenset wanted) except -1:
    for tag in wanted:
        if tag not in tags:
            return False
    return True
