"""The removal of fields against an independent one, on drawn JSON and metadata, whole, cut and altered."""

import json

import msgpack
from fuzzing.strategies import EXTENSIONS, NUMBERS, mutations, search
from histories.field_model import metadata_without, value_without
from hypothesis import given
from hypothesis import strategies as st

from rewind_cluster.deletion.fields import Content, without_fields
from rewind_cluster.tags import join_tags

KEYS = st.sampled_from(["a", "a", "b", "b", "a.b", "é", '"\\', ""])
PATHS = st.lists(KEYS.filter(bool), min_size=1, max_size=3).map(".".join)
SPACES = st.sampled_from(["", "", " ", "\n\t\r "])


def spaced(texts):
    return st.tuples(SPACES, texts, SPACES).map("".join)


def strings(texts):
    return st.builds(json.dumps, texts, ensure_ascii=st.booleans())


def objects(values):
    members = st.tuples(spaced(strings(KEYS) | st.just(r'"\u0061"')), spaced(values)).map(":".join)
    return st.lists(members, min_size=1, max_size=4).map(",".join).map("{{{}}}".format)


def lists(values):
    return st.lists(spaced(values), max_size=3).map(",".join).map("[{}]".format)


LITERALS = st.sampled_from(["0", "-19.90", "1E+999", "9" * 30, "null", "true", "{ }", r'"\ud800"'])
SCALARS = LITERALS | strings(st.text('"\\,:{}[]au\n😀', max_size=5))
DATAS = spaced(objects(st.recursive(SCALARS, lambda each: objects(each) | lists(each), max_leaves=6))).map(str.encode)
SIZED = st.sampled_from([each * size for each in ("x", b"x", [0]) for size in (1, 40, 300)])
PLAIN = st.none() | NUMBERS | st.integers(-(1 << 63), 0) | st.floats(allow_nan=False) | SIZED | EXTENSIONS
PACKABLE = st.recursive(PLAIN, lambda each: st.dictionaries(KEYS, each) | st.lists(each, max_size=3), max_leaves=6)
PADDING = st.sampled_from([{}, dict.fromkeys("cdefghijklmnopq")])  # From 16 pairs on, a map has a longer header.
MAPS = st.builds(dict.__or__, st.dictionaries(KEYS, PACKABLE), PADDING).map(msgpack.packb)
METADATAS = st.builds(join_tags, st.lists(st.sampled_from(["a:1", "a:2", "b:1", "a"]), max_size=3), MAPS)
METADATA_FIELDS = st.lists(PATHS.map("$metadata.".__add__) | st.sampled_from(["$tags.a", "$tags.b"]), max_size=4)


def parsed(data):
    """Return an object with its repeated keys and the spelling of its numbers, or None if the data is none."""
    try:
        value = json.loads(
            data.decode(), object_pairs_hook=tuple, parse_int=str.encode, parse_float=str.encode, parse_constant=int
        )
    except ValueError, RecursionError:
        return None
    return value if isinstance(value, tuple) else None


def removed(data, metadata, fields):
    """Remove the fields at once, and check that replicas which compact after each of them get the same bytes."""
    original = Content(b"i" * 16, data, metadata)
    removal = without_fields("T", original, fields)
    for order in (fields, fields[::-1] * 2):
        content = original
        for field in order:
            content = without_fields("T", content, [field]).content
        assert content == removal.content
    assert bool(removal.matched or removal.problem) == (removal.content != original)
    return removal.content


def check_data(data, paths):
    left, value = removed(data, None, paths).data, parsed(data)
    remaining = iter(data)

    assert left == b"" if value is None else parsed(left) == value_without(value, paths)
    assert all(byte in remaining for byte in left), "bytes are only cut out"


@search(100)
@given(DATAS, st.lists(PATHS, min_size=1, max_size=4))
def test_json_loses_exactly_the_named_members(data, paths):
    check_data(data, paths)


@search(25)
@given(DATAS, st.lists(PATHS, min_size=1, max_size=2), st.sampled_from([*'",:{}[]\\0-e \0', ""]))
def test_json_that_is_cut_or_altered_at_any_byte_is_emptied_unless_it_is_still_json(data, paths, other):
    for at in range(len(data)):
        check_data(data[:at], paths)
        check_data(data[:at] + other.encode() + data[at + 1 :], paths)


@search(100)
@given(METADATAS, METADATA_FIELDS)
def test_metadata_loses_exactly_the_named_members_and_tags(metadata, fields):
    assert removed(b"", metadata, fields).metadata == metadata_without(metadata, fields)


@search(100)
@given(mutations(DATAS), mutations(METADATAS), METADATA_FIELDS)
def test_no_bytes_make_the_removal_fail_or_depend_on_its_order(data, metadata, fields):
    check_data(data, ["a", "b.a"])
    removed(data, metadata, fields)
