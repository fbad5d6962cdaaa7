# Native implementations for the client, `rewind`: creating, packing and unpacking events.

from cpython.object cimport PyObject_GenericSetAttr as set_frozen  # `object.__setattr__`


def set_fields(event, kind, data, event_id, metadata, tags):
    set_frozen(event, "type", kind)
    set_frozen(event, "data", data)
    set_frozen(event, "id", event_id)
    set_frozen(event, "metadata", metadata)
    set_frozen(event, "tags", tags)


def types_and_datas(reference, Py_ssize_t type_max, Py_ssize_t data_max, tuple events):
    cdef Py_ssize_t size = 0
    types, datas = [], []
    for event in events:
        kind, data = event.type, event.data
        if not is_plain(kind, type_max) or type(data) is not bytes or len(data) > data_max:
            return reference(events)
        types.append(kind)
        datas.append(data)
        size += len(kind) + len(data)
    return types, datas, size


def check_stream(reference, Py_ssize_t bytes_max, stream):
    return stream if is_plain(stream, bytes_max) else reference(stream)


def runs_of(reference, AppendRun, pack_events, Py_ssize_t bytes_target, appends):
    cdef Py_ssize_t size = 0
    first = appends[0].sequence
    streams, versions, ids, types, datas, metadatas = [], [], [], [], [], []
    for append in appends:
        single = append.single
        size += <Py_ssize_t>append.size
        if single is None or append.open or append.marks or size >= bytes_target:
            return reference(appends)
        stream, expected, event_id, kind, data, metadata = single
        streams.append(stream)
        versions.append(expected)
        ids.append(event_id)
        types.append(kind)
        datas.append(data)
        metadatas.append(metadata)
    if appends[-1].sequence - first != len(appends) - 1:
        return reference(appends)
    events = pack_events((b"".join(ids), types, datas, metadatas if any(metadatas) else None))
    return [AppendRun(first, b"", tuple(streams), tuple(versions), None, None, events)]


def results_of(reference, AppendResult, versions, position, timestamp, counts, partition, origin):
    if type(versions) is not list or type(position) is not int or type(timestamp) is not int or counts is not None:
        return reference(versions, position, timestamp, counts, partition, origin)
    return [
        new_tuple(AppendResult, (version, position + ahead, partition, timestamp + ahead, origin))
        for ahead, version in enumerate(versions)
    ]


def make_events(reference, Event, Py_ssize_t id_bytes, partition, row, events):
    cdef Py_ssize_t part, count, place = 0
    cdef bytes ids
    position, timestamp, offsets, streams, first_versions, counts, _ = row
    if offsets is not None:
        return reference(partition, row, events)
    ids, types, datas, metadatas = events
    made = []
    for part, stream in enumerate(streams):
        version = first_versions[part]
        count = 1 if counts is None else counts[part]
        for _ in range(count):
            event_id = ids[place * id_bytes : (place + 1) * id_bytes]
            metadata = None if metadatas is None else metadatas[place]
            fields = stream, version, types[place], datas[place], timestamp, position, partition, event_id, metadata
            event = new_tuple(Event, fields)
            untrack(event)  # See `Decoder.add_event`.
            made.append(event)
            place, version, position, timestamp = place + 1, version + 1, position + 1, timestamp + 1
    return made
