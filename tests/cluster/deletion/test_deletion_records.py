"""The codecs of deletions and watermarks, and the form of an erased event."""

import pytest

from rewind_cluster.columns import Events
from rewind_cluster.deletion.erasure import erase, is_erased
from rewind_cluster.deletion.records import (
    Deletion,
    LowWatermark,
    pack_deletion,
    pack_watermark,
    unpack_deletion,
    unpack_watermark,
)
from rewind_cluster.errors import DamagedError
from rewind_cluster.records import unpack_record


def test_a_deletion_and_a_watermark_survive_their_codecs():
    deletion, watermark = Deletion("cart-7", 9, 3, ((4, 5), (8, 8))), LowWatermark(2, 70, 12, 1 << 62, 5)

    assert unpack_deletion(unpack_record(pack_deletion(deletion)).payload) == deletion
    assert unpack_watermark(unpack_record(pack_watermark(watermark)).payload) == watermark


@pytest.mark.parametrize(
    "payload",
    [
        ["s", 3, 1, []],
        ["", 3, 1, [], False],
        ["s", 3, 4, [], False],
        ["s", 3, 0, [], False],
        ["s", 3, 1, [[1, 3]], False],
        ["s", 9, 1, [[4, 5], [5, 6]], False],
        ["s", 9, 1, [4], False],
    ],
)
def test_a_malformed_deletion_is_corruption(payload):
    with pytest.raises(DamagedError):
        unpack_deletion(payload)


@pytest.mark.parametrize("payload", [[1, 2, 3, 4], [0, 2, 3, 4, 0], [1, -2, 3, 4, 0], [1, "2", 3, 4, 0]])
def test_a_malformed_watermark_is_corruption(payload):
    with pytest.raises(DamagedError):
        unpack_watermark(payload)


def test_an_erased_event_keeps_only_its_type():
    events = Events(b"a" * 16 + b"b" * 16, ["Born", "Moved"], [b"1970", b"Oslo"], None)

    erased = erase(events, [0])

    assert erased == Events(bytes(16) + b"b" * 16, ["Born", "Moved"], [b"", b"Oslo"], [b"\x81\xa7$erased\xc3", None])
    assert [is_erased(erased, 0), is_erased(erased, 1), is_erased(events, 0)] == [True, False, False]
