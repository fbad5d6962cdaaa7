"""Log records as the released versions encode them.

Each line in `released/` has a record's name, and its bytes in hex. They were recorded from the nodes
of 0.1.0 (commit 41c5a41), 0.2.0 (d529d19), 0.3.0 (7625bc7) and 0.4.0 (d81bf0d) in those commits' own tests and
simulations, one sample for each shape. Never change a line: add a file for a new release.
"""

from pathlib import Path

import pytest

from rewind_cluster import control_records, group_records, records
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.deletion import records as deletions
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.records import RecordKind, pack_record, unpack_record
from rewind_cluster.wire import convert
from rewind_node.partition.applied import pending_deletions, snapshots

RECORD_CODECS = {
    RecordKind.SESSION: (records.unpack_session, records.pack_session),
    RecordKind.REFUSAL: (records.unpack_refusal, records.pack_refusal),
    RecordKind.GROUP: (group_records.unpack_operation, group_records.pack_operation),
    RecordKind.DELETION: (deletions.unpack_deletion, deletions.pack_deletion),
    RecordKind.WATERMARK: (deletions.unpack_watermark, deletions.pack_watermark),
    RecordKind.GONE: (pending_deletions.unpack_gone, pending_deletions.pack_gone),
}
PAYLOAD_READERS = {
    RecordKind.MARK: records.unpack_marking,
    RecordKind.SNAPSHOT: snapshots.unpack_part,
    RecordKind.NODE: lambda payload: (convert(payload[0], NodeInfo), *payload[1:]),
    RecordKind.SIBLING_DELETION: tuple,
}


@pytest.fixture(params=["0.1.0", "0.2.0", "0.3.0", "0.4.0"])
def samples(request):
    lines = (Path(__file__).parent / "released" / f"{request.param}.txt").read_text("ascii").splitlines()
    return [(name, bytes.fromhex(digits)) for name, digits in map(str.split, lines)]


def repacked(record):
    """Return a record's bytes after today's code has read and written it."""
    if record.kind in RECORD_CODECS:
        unpack, pack = RECORD_CODECS[record.kind]
        return pack(unpack(record.payload))
    if record.kind in PAYLOAD_READERS:
        return pack_record(record.kind, PAYLOAD_READERS[record.kind](record.payload), record.events)
    if record.kind == RecordKind.CONTEXT:
        cluster_map = ClusterMap(BootstrapRecord("cluster", 16, 1, (NodeInfo("id", "n1", "h:1", "h:2", "h:3"),)))
        cluster_map.apply(1, record.kind, record.payload)
        context = cluster_map.contexts[record.payload[0]]
        return pack_record(record.kind, (context.number, context.name, context.partition))
    return pack_record(record.kind, control_records.unpack_change(record.kind, record.payload))


def test_a_released_record_is_written_again_byte_for_byte(samples):
    for name, packed in samples:
        assert repacked(unpack_record(packed)) == packed, name
