# The native JSON of a small event, for `rewind.gateway.event_json`. msgspec still checks and writes data and metadata.

cdef enum:
    JSON_BYTES_MAX = 4096

cdef struct Json:
    Py_ssize_t size
    char[JSON_BYTES_MAX] text


def event_json(
    reference, minify, metadata_json, second_text, tombstones, Py_ssize_t data_max, int counter_bits, event, base64
):
    cdef Json json
    cdef uint64_t microseconds
    stream, version, kind, data, timestamp, position, partition, packed_id, packed_metadata = event
    if base64 or type(data) is not bytes or not 0 < len(data) <= data_max or kind in tombstones:
        return reference(event, base64)
    try:
        (<bytes>data).decode()
        metadata, tags = (b"{}", b"") if packed_metadata is None else metadata_json(packed_metadata)
        microseconds, json.size = <uint64_t>timestamp >> counter_bits, 0
        write_name(&json, b'{"stream":"', stream)
        write_number(&json, b'","version":', version, 1)
        write_name(&json, b',"type":"', kind)
        write_json(&json, b'","data":', minify(data, indent=-1))
        write_uuid(&json, b',"id":"', packed_id)
        write_json(&json, b'","metadata":', metadata)
        write_name(&json, b',"time":"', second_text(microseconds // 1_000_000))
        write_number(&json, b".", microseconds % 1_000_000, 6)
        write_number(&json, b'Z","timestamp":"', timestamp, 1)
        write_number(&json, b'","position":', position, 1)
        write_number(&json, b',"partition":', partition, 1)
        write_json(&json, tags, b"}")
    except (ValueError, TypeError, OverflowError, RecursionError):
        return reference(event, base64)
    return json.text[:json.size]


cdef inline char *extend_json(Json *json, bytes before, Py_ssize_t size) except NULL:
    """Write `before`, and return the place of `size` further bytes. This is the only check of the text's bounds."""
    cdef Py_ssize_t start = json.size
    expect(len(before) + size <= JSON_BYTES_MAX - start)
    memcpy(&json.text[start], slice_at(before, 0, len(before)), len(before))
    json.size += len(before) + size
    return &json.text[json.size - size]


cdef int write_json(Json *json, bytes before, bytes value) except -1:
    memcpy(extend_json(json, before, len(value)), slice_at(value, 0, len(value)), len(value))
    return 0


cdef int write_name(Json *json, bytes before, str name) except -1:
    cdef char *at = extend_json(json, before, len(name))
    cdef Py_ssize_t place
    cdef Py_UCS4 letter
    for place, letter in enumerate(name):
        expect(" " <= letter <= "~" and letter not in '"\\')
        at[place] = <char>letter
    return 0


cdef int write_number(Json *json, bytes before, uint64_t number, int digits_min) except -1:
    cdef uint64_t rest = number
    cdef int digits = 0, place
    while rest or digits < digits_min:
        rest, digits = rest // 10, digits + 1
    cdef char *at = extend_json(json, before, digits)
    for place in range(digits - 1, -1, -1):
        at[place], number = c'0' + number % 10, number // 10
    return 0


cdef int write_uuid(Json *json, bytes before, bytes packed) except -1:
    expect(len(packed) == 16)
    cdef const uint8_t *source = slice_at(packed, 0, 16)
    cdef const char *digits = b"0123456789abcdef"
    cdef char *at = extend_json(json, before, 36)
    cdef int place
    for place in range(16):
        if place in (4, 6, 8, 10):
            at[0], at = c'-', at + 1
        at[0], at[1], at = digits[source[place] >> 4], digits[source[place] & 15], at + 2
    return 0
