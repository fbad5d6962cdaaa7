"""Hand-built stream index rows, written to the store as an index checkpoint writes them."""

from collections.abc import Mapping, Sequence

from rewind_node.storage.index.segment_tree import StreamSegments
from rewind_node.storage.index.stream_blocks import ROW
from rewind_node.storage.log.store import NodeStore, StreamRow

Rows = Mapping[str, Sequence[StreamRow]]


def segments_of(store: NodeStore, applied: int = 0, partition: int = 1) -> StreamSegments:
    """Return a partition's segments as loaded at startup, for the applied index `applied`."""
    return StreamSegments(partition, store, applied)


def put_segment(segments: StreamSegments, rows: Rows, *, context: int = 1, through: int, slice_rows: int = 50) -> None:
    """Write one segment that holds each stream's rows, uncommitted."""
    items = sorted((name.encode(), ROW.pack(*row)) for name, of_stream in rows.items() for row in of_stream)
    writer = segments.writer(context, len(items))
    for start in range(0, len(items), slice_rows):
        names, part = zip(*items[start : start + slice_rows], strict=True)
        writer.add(names, part)
    while not writer.finish():
        pass
    segments.publish([(context, writer)], through)


def run_of(first_version: int, count: int, *, index: int = 1) -> list[StreamRow]:
    """Return consecutive rows of one event each, in consecutive entries."""
    return [StreamRow(first_version + number, 1, index + number, 0, 9) for number in range(count)]
