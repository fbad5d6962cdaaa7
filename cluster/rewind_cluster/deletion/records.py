"""Log records that delete events: `DELETION` for one stream, and `WATERMARK` for the oldest events of a context.

Readers stop seeing the events as soon as such a record is applied. Compaction removes them from the log later.
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Any, NamedTuple

from rewind_cluster.deletion.fields import check_fields
from rewind_cluster.errors import DamagedError, InvalidArgumentError, ProtocolError
from rewind_cluster.names import CONTEXT_NUMBER_MAX, check_stream_name
from rewind_cluster.records import VERSION_MAX, RecordKind, pack_record
from rewind_cluster.wire import check_ranges, convert_payload

VersionRanges = Sequence[tuple[int, int]]  # Each range is (first, last). They ascend and do not overlap.


class Deletion(NamedTuple):
    """The deletion or erasure of events of one stream, in the context of the record's entry.

    The record follows its *tombstone*, the event at `version` that shows the deletion to readers. The events below
    `first_version` are deleted (1 deletes none), and those in `erased` lose their content. `is_whole` means that the
    stream itself is deleted, so that listings omit it while the tombstone is its last event.

    With `fields`, the events in `erased` lose only those, and `first_version` is 0.

    A deletion acts only on entries up to its own, because a stream whose events have all expired reuses its versions.
    """

    stream: str
    version: int
    first_version: int
    erased: VersionRanges = ()
    is_whole: bool = False
    fields: tuple[str, ...] = ()


class LowWatermark(NamedTuple):
    """A context's low watermark in one partition: all its events in the entries up to `index` have expired.

    `position` and `timestamp` are those of the last such event. `deleted_at` is 0 unless the context was deleted. It is
    then the timestamp of that deletion, and the watermark is final: it drops the context's marks, and nothing follows.
    """

    context: int
    position: int
    index: int  # type: ignore[assignment]  # It hides `tuple.index`, which nobody needs.
    timestamp: int
    deleted_at: int = 0


def pack_deletion(deletion: Deletion) -> bytes:
    """Return the bytes of a deletion's record."""
    return pack_record(RecordKind.DELETION, deletion if deletion.fields else deletion[:-1])


def unpack_deletion(payload: Sequence[Any]) -> Deletion:
    """Return a deletion from its record's payload, or raise `DamagedError`."""
    if type(payload) is Deletion:  # A leader applies its own records without decoding them.
        return payload
    try:
        deletion = convert_payload(payload, Deletion, optional=1)
        check_stream_name(deletion.stream)
        check_ranges(deletion.erased, deletion.version - 1)
        check_ranges([(1 if deletion.fields else deletion.first_version, deletion.version)], VERSION_MAX)
        if deletion.fields:
            check_fields(deletion.fields)
    except (ProtocolError, InvalidArgumentError) as error:
        raise DamagedError(f"a deletion record cannot be read: {error}") from error
    if deletion.fields and (deletion.first_version or deletion.is_whole):
        raise DamagedError("a deletion record cannot be read: it names fields, and deletes events too")
    return deletion._replace(erased=tuple(deletion.erased))


def has_version(ranges: VersionRanges, version: int) -> bool:
    """Return whether a version is in one of the ranges."""
    number = bisect_right(ranges, version, key=itemgetter(0))
    return number > 0 and version <= ranges[number - 1][1]


def pack_watermark(watermark: LowWatermark) -> bytes:
    """Return the bytes of a watermark's record."""
    return pack_record(RecordKind.WATERMARK, watermark)


def unpack_watermark(payload: Sequence[Any]) -> LowWatermark:
    """Return a watermark from its record's payload, or raise `DamagedError`."""
    try:
        watermark = convert_payload(payload, LowWatermark)
    except ProtocolError as error:
        raise DamagedError(f"a watermark record cannot be read: {error}") from error
    if min(watermark) < 0 or not 1 <= watermark.context <= CONTEXT_NUMBER_MAX:
        raise DamagedError(f"a watermark record holds numbers that are out of range: {tuple(watermark)}")
    return watermark
