"""The index of command IDs, which a cached stream keeps in memory."""

import struct

from rewind.app.frozen_formats.command_ids import KEY_BYTES

_RECORD = struct.Struct(f">{KEY_BYTES}sqH")  # a key, its first version, and its number of events
BUCKET_RECORDS = 64  # The mean size of a bucket. Searching one takes less time than a call does.


class CommandIndex:
    """The versions that each command ID's key has written to a stream.

    A stream may have millions, so they are packed, in a hash table that grows by one bucket at a time.
    Theory: Litwin, "Linear Hashing: A New Tool for File and Table Addressing", 1980.
    """

    __slots__ = ("_buckets", "_count")

    def __init__(self) -> None:
        self._buckets = [bytearray()]
        self._count = 0

    @property
    def size(self) -> int:
        """Its memory in bytes, with an eighth for the buckets and their spare room."""
        return self._count * _RECORD.size * 9 // 8

    def __contains__(self, key: bytes | None) -> bool:
        return key is not None and _find(self._bucket(key), key) >= 0

    def __getitem__(self, key: bytes) -> range:
        bucket = self._bucket(key)
        if (offset := _find(bucket, key)) < 0:
            raise KeyError(key)
        _, first, count = _RECORD.unpack_from(bucket, offset)
        return range(first, first + count)

    def __setitem__(self, key: bytes, versions: range) -> None:
        bucket, record = self._bucket(key), _RECORD.pack(key, versions.start, len(versions))
        if (offset := _find(bucket, key)) >= 0:
            bucket[offset : offset + _RECORD.size] = record
            return
        bucket += record
        self._count += 1
        if self._count > BUCKET_RECORDS * len(self._buckets):
            self._split()

    def _bucket(self, key: bytes) -> bytearray:
        count = len(self._buckets)
        mask = (1 << count.bit_length()) - 1
        number = hash(key) & mask
        return self._buckets[number if number < count else number & mask >> 1]

    def _split(self) -> None:
        """Add a bucket, and move to it the records that belong there now. They are all in one other bucket."""
        count = len(self._buckets)
        source = count - (1 << count.bit_length() - 1)
        records, self._buckets[source] = bytes(self._buckets[source]), bytearray()
        self._buckets.append(bytearray())
        for offset in range(0, len(records), _RECORD.size):
            self._bucket(records[offset : offset + KEY_BYTES]).extend(records[offset : offset + _RECORD.size])


def _find(bucket: bytearray, key: bytes) -> int:
    """Return the offset of a key's record, or -1."""
    offset = bucket.find(key)
    while offset > 0 and offset % _RECORD.size:
        offset = bucket.find(key, offset + 1)
    return offset
