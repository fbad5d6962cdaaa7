"""The removal of fields: pinned bytes, which no Python or library may change, and its requests and records."""

import inspect
import sys

import msgpack
import pytest

from rewind_cluster.deletion.fields import Content, check_fields, without_fields
from rewind_cluster.deletion.members import DEPTH_MAX, VALUES_MAX
from rewind_cluster.deletion.records import Deletion, pack_deletion, unpack_deletion
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.errors import DamagedError, InvalidArgumentError
from rewind_cluster.records import unpack_record
from rewind_cluster.tags import join_tags, tags_in

ID = b"i" * 16
PINNED = [
    (b'{"a":1,"x":2,"b":3}', "x", b'{"a":1,"b":3}'),
    (b'{ "a": "1", "x": "2"}', "x", b'{ "a": "1"}'),
    (b'{"x": "1" ,"b": "2" }', "x", b'{"b": "2" }'),
    (b' {\n "x": 1\n ,\n "b": { }\n}\n', "x", b' {\n "b": { }\n}\n'),
    (b'{ "x": 1 }', "x", b"{}"),
    (
        b'{"x":12345678,"n":19.90,"m":1234567890123456789012.5E+999}',
        "x",
        b'{"n":19.90,"m":1234567890123456789012.5E+999}',
    ),
    (rb'{"x":"a\"b,}","k\\":"\\","\u0078":1}', "x", rb'{"k\\":"\\"}'),
    (rb'{"\ud800":"\udc00","x":1}', "x", rb'{"\ud800":"\udc00"}'),
    (rb'{"\ud83d\ude00":1,"\u00e9":2}', "😀", rb'{"\u00e9":2}'),
    (b'{"a":{"x":1},"a":{"y":2},"a":{"x":3,"x":4}}', "a.x", b'{"a":{},"a":{"y":2},"a":{}}'),
    (b'{"a":[{"x":1},[[{"x":2,"y":3}]],null,"x"],"x":4}', "a.x", b'{"a":[{},[[{"y":3}]],null,"x"],"x":4}'),
    (b'{"a.x":1,"a":{"x":2},"":{"a":{"x":3}}}', "a.x", b'{"a":{},"":{"a":{"x":3}}}'),
    (b'{"a":{"b":{"c":{"x":1}}}}', "a.b.c.x", b'{"a":{"b":{"c":{}}}}'),
    (b'{"x":{"ada@shop.example":true},"X":1}', "x", b'{"X":1}'),
    (rb'{"a":"{\"x\":1}"}', "a.x", rb'{"a":"{\"x\":1}"}'),
]
UNPARSABLE = [
    *(
        b"\x0a\x03Ada",
        b'["Ada"]',
        b',{"x":1{}',
        b'{"x":NaN}',
        b'{"x":1,}',
        b'{"x":1}{"x":2}',
        b'{"x":01}',
        b'{"x":[1}}',
    ),
    *(b'{"x":"\xff"}', b'{"x":"\n"}', rb'{"x":"\q"}', b'\xef\xbb\xbf{"x":1}', b'{"x":"Ada'),
]


def remove(data, *fields, metadata=None, kind="Placed"):
    return without_fields(kind, Content(ID, data, metadata), fields)


def test_the_remaining_bytes_never_change():
    for data, field, left in PINNED:
        assert remove(data, field) == ((ID, left, None), {field} if left != data else set(), "")


def test_what_cannot_be_parsed_is_emptied_but_only_if_it_must_be_searched():
    for data in UNPARSABLE:
        removal = remove(data, "x", metadata=b"\xc1")

        assert removal.content == (ID, b"", b"\xc1")
        assert removal.problem.startswith("has data that is no JSON object")
        assert ("byte order mark" in removal.problem) == data.startswith(b"\xef\xbb\xbf")
        assert remove(data, "$id", "$metadata.x", metadata=b"\xc1").content == (bytes(16), data, None)


def test_the_limit_of_nesting_does_not_depend_on_the_stack():
    def at_depth(frames, data):
        return at_depth(frames - 1, data) if frames else remove(data, "x").content.data

    for frames in (0, sys.getrecursionlimit() - len(inspect.stack(0)) - 60):
        for depth in (DEPTH_MAX - 1, DEPTH_MAX, 960, 999):
            rest = b'"a":' + b"[" * depth + b"0" + b"]" * depth + b"}"

            assert at_depth(frames, b'{"x":"Ada",' + rest) == (b"{" + rest if depth < DEPTH_MAX else b"")


def test_the_values_of_one_event_are_bounded():
    at_limit, beyond = (b'{"x":[' + b"0," * (VALUES_MAX - less) + b"0]}" for less in (3, 2))

    assert (remove(at_limit, "x").content.data, remove(beyond, "x").content.data) == (b"{}", b"")


def test_metadata_keeps_its_other_bytes_and_tags():
    kept = b"\xa1f\xca\x3f\x80\x00\x00\xa1t\xd6\xff\x00\x00\x00\x01"
    metadata = join_tags(["email:a", "emails:b", "email"], b"\x83\xa4user" + msgpack.packb({"ip": 1, "n": 2}) + kept)

    removal = remove(b"", "$metadata.user.ip", "$tags.email", "$metadata.ip", metadata=metadata)

    assert removal.content.metadata == b"\xde\x00\x04\xd9\x05$tags\x92\xa8emails:b\xa5email\xa4user\x81\xa1n\x02" + kept
    assert removal.matched == {"$metadata.user.ip", "$tags.email"}


def test_no_removal_turns_ordinary_metadata_into_tags():
    others = b"".join(msgpack.packb(f"k{number}") + b"\x00" for number in range(16))
    metadata = b"\xde\x00\x12\xa1x\x00\xd9\x05$tags\x91\xa1a" + others

    left = remove(b"", "$metadata.x", metadata=metadata).content.metadata

    assert (tags_in(left), msgpack.unpackb(left)["$tags"]) == ((), ["a"])


def test_timers_and_tombstones_keep_members_that_are_named_like_fields():
    assert remove(b'{"versions":[1]}', "versions", "$id", kind="$erased").content == (ID, b'{"versions":[1]}', None)


def test_what_is_no_field_is_refused():
    for field in ("", "a..b", "a.", "a.*.b", "$metadata", "$tags", "$metadata.$erased", "\ud800", "\0", "x" * 256, 1):
        with pytest.raises(InvalidArgumentError, match="is not a field"):
            check_fields([field])


def test_a_request_with_fields_covers_only_versions_that_it_names_and_erases_no_whole_event():
    request = DeletionRequest(Tombstone.ERASED, before=3, fields=["x"])
    record = request.record("s", 9)

    assert unpack_record(pack_deletion(record)).payload == ["s", 9, 0, [[1, 2]], False, ["x"]]
    assert unpack_deletion(unpack_record(pack_deletion(record)).payload) == record
    assert len(unpack_record(pack_deletion(Deletion("s", 9, 1))).payload) == 5
    for payload in (["s", 9, 0, [[1, 2]], False], ["s", 9, 0, [[1, 2]], False, []], ["s", 9, 2, [], False, ["x"]]):
        with pytest.raises(DamagedError):
            unpack_deletion(payload)
    for tombstone, before, fields in (("$erased", 1, ["x"]), ("$erased", 3, []), ("$truncated", 3, ["x"])):
        with pytest.raises(InvalidArgumentError):
            DeletionRequest(Tombstone(tombstone), before, fields=fields).check()
