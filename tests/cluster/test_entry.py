"""An entry vouches for its body twice: by the digest of what was first written, the checksum of what is stored."""

from zlib import crc32

import pytest

from rewind_cluster.entry import HEADER, NO_DIGEST, SEALED_BYTES, Entry, EntryKind
from rewind_cluster.errors import DamagedError
from rewind_cluster.records import RecordKind, may_have_record, pack_record

LAST_OF_BODY_DIGEST = 63
FIRST_OF_BODY_CHECKSUM = HEADER.size


@pytest.mark.parametrize(("place", "why"), [(LAST_OF_BODY_DIGEST, "digest"), (FIRST_OF_BODY_CHECKSUM, "checksum")])
def test_a_valid_header_of_another_body_is_corruption(place: int, why: str) -> None:
    entry = Entry.build(EntryKind.RECORDS, term=1, index=1, timestamp=1, previous_digest=NO_DIGEST, body=b"events")
    header = bytearray(entry.data[:SEALED_BYTES])
    header[place] ^= 1
    data = bytes(header) + crc32(header).to_bytes(4) + b"events"

    with pytest.raises(DamagedError, match=f"fails its {why}"):
        Entry.decode(data)


def test_a_search_finds_the_kinds_of_an_entrys_records() -> None:
    kinds = {RecordKind.RUN, RecordKind.DELETION, RecordKind.RETENTION}
    body = b"".join(pack_record(kind, (1, "a"), b"events") for kind in sorted(kinds))
    entry = Entry.build(EntryKind.RECORDS, term=1, index=1, timestamp=1, previous_digest=NO_DIGEST, body=body)

    assert {kind for kind in RecordKind if may_have_record(entry, kind)} == kinds
