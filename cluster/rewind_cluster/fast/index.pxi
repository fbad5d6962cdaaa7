# Native implementations for the stream index: `uncommitted_state`, `stream_index` and `stream_blocks` of `rewind_node`.

from cpython.unicode cimport PyUnicode_Compare

# The filters' bits are part of the stored format, so these never change.
cdef uint64_t SPREAD = 0x9E3779B97F4A7C15

cdef Py_ssize_t VIEW_PROBES_MIN = 8  # A typed view of a filter costs as much as so many probes without one.


cdef inline uint64_t filter_number(uint64_t checksum) noexcept:
    return checksum ^ checksum * (SPREAD >> 32) >> 15


cdef inline uint64_t filter_bits(uint64_t checksum) noexcept:
    cdef uint64_t places = (checksum >> 20) * SPREAD, bit = 1
    return bit << (places >> 58) | bit << (places >> 52 & 63) | bit << (places >> 46 & 63) | bit << (places >> 40 & 63)


def set_bits(uint64_t[::1] words, names):
    cdef uint64_t count = len(words), checksum
    for checksum in [crc32(name) for name in names]:  # Computed first, so that the cache misses overlap.
        words[filter_number(checksum) % count] |= filter_bits(checksum)


def suspects(filters, checksums):
    cdef const uint64_t[::1] view
    cdef uint64_t count, checksum, bits, word
    cdef Py_ssize_t number, place
    cdef bint has_view = len(checksums) >= VIEW_PROBES_MIN
    found = []
    for number, each in enumerate(filters):
        words = each.words
        count = len(words)
        if has_view:
            view = words
        for place, checksum in enumerate(checksums):
            bits, word = filter_bits(checksum), filter_number(checksum) % count
            if (view[word] if has_view else <uint64_t>words[word]) & bits == bits:
                found.append((number, place))
    return found


def put_first_rows(dict fresh, dict frozen, streams, list rows):
    cdef Py_ssize_t place, size
    others = []
    for place, stream in enumerate(streams):
        size = len(fresh)
        if stream not in frozen:
            fresh.setdefault(stream, rows[place])
        if len(fresh) == size:
            others.append((stream, rows[place]))
    return others


def forget_heads(dict heads, streams, versions):
    cdef Py_ssize_t place
    for place, stream in enumerate(streams):
        if heads.get(stream) == versions[place]:
            del heads[stream]


def deal(list names, list bounds, list buckets):
    cdef Py_ssize_t low, middle, high
    for name in names:
        low, high = 0, len(bounds)
        while low < high:
            middle = (low + high) // 2
            if PyUnicode_Compare(name, bounds[middle]) < 0:
                high = middle
            else:
                low = middle + 1
        buckets[low].append(name)


def without_repeats(list names):
    cdef bytes name, before = b""
    stored = []
    for name in names:
        stored.append(b"" if name == before else name)
        before = name
    return stored


def split_names(bytes joined):
    cdef Py_ssize_t place = 0, end
    cdef bytes name = b""
    names = []
    while place <= len(joined):
        end = find_nul(joined, place, len(joined))
        if end > place:
            name = cut(joined, place, end)
        names.append(name)
        place = end + 1
    return names


def fill_blocks(Py_ssize_t row_bytes, names, Py_ssize_t room):
    cdef Py_ssize_t place, size, longest = 0, taken = 0, further_names = 1
    for name in names:
        longest = max(longest, len(name))
        if not len(name):
            further_names = 2
    ends = []
    for place, name in enumerate(names):
        size = len(name) + row_bytes
        if taken and taken + size > room - further_names * longest:
            ends.append(place)
            taken = 0
        taken += size
    return [*ends, len(names)] if taken else ends


def join_items(Py_ssize_t row_bytes, list names, bytes rows):
    cdef Py_ssize_t place
    return [name + b"\0" + rows[place * row_bytes : (place + 1) * row_bytes] for place, name in enumerate(names)]


def split_items(Py_ssize_t row_bytes, list items):
    cdef bytes item
    return [item[: -row_bytes - 1] for item in items], [item[-row_bytes:] for item in items]
