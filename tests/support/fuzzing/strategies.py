"""Hypothesis settings and strategies that all fuzz tests share.

By default each test tries a few examples, the same on every run. `tox -e long` tries many more, at random,
and prints each failure with the blob that reproduces it.

Create a strategy once, not inside a composite, because validating a new one takes longer than drawing from it.
"""

import tracemalloc
from collections.abc import Callable, Sequence
from functools import cache, partial
from types import NoneType
from typing import Annotated, Any, TypeAliasType, get_args, get_origin, get_type_hints

import msgpack
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from long_runs import IS_LONG, scaled
from msgspec.inspect import type_info
from msgspec.structs import astuple, fields

from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.deletion.progress import DeletionsReport, FilesReport, WaitingReport
from rewind_cluster.protocol.client_messages import NodeRow
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.protocol.peer_messages import (
    ActivityReport,
    BackupProblemReport,
    GroupReport,
    MembersReport,
    MovedReport,
    ReplicaReport,
    SpaceReport,
    WriteCount,
)
from rewind_cluster.protocol.ranges import CutRow
from rewind_cluster.protocol.usage import ContextUsage
from rewind_cluster.raft.messages import TIMESTAMP_MAX, ReplicaId

UINT_MAX = (1 << 64) - 1
NESTING = 1000  # deeper than Python recurses, and as deep as msgpack reads
FRAME_OVERHEAD_BYTES = 1 << 20

NUMBERS = st.one_of(
    st.sampled_from([0, 1, 2, 3, 127, 128, 255, 1 << 16, (1 << 31) - 1, 1 << 32, (1 << 63) - 1, 1 << 63, UINT_MAX]),
    st.integers(0, UINT_MAX),
)
TEXTS = st.one_of(st.text(max_size=12), st.sampled_from(["", "\0", "a" * 255, "a" * 256, "ä" * 128, "x" * 4097]))


def search(examples: int) -> settings:
    """Return the settings of a fuzz test. A long run tries a multiple of `examples`, and an ordinary one half."""
    return settings(
        max_examples=scaled(examples) if IS_LONG else (examples + 1) // 2,
        derandomize=not IS_LONG,
        deadline=None,
        print_blob=True,
        suppress_health_check=list(HealthCheck),
    )


def refusal(attempt: Callable[[], object], *kinds: type[Exception]) -> str | None:
    """Return the message of the error that `attempt` raises, or None. Errors of other kinds propagate."""
    try:
        attempt()
    except kinds as error:
        return str(error)
    return None


def peak_bytes(action: Callable[[], object]) -> int:
    """Return the peak number of bytes that `action` allocates."""
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


# Inputs for msgpack.

SCALARS: st.SearchStrategy[Any] = st.one_of(
    st.none(), st.booleans(), NUMBERS, st.integers(-(1 << 63), -1), st.floats(), TEXTS, st.binary(max_size=12)
)
_FLAT = st.one_of(st.lists(SCALARS, max_size=4), st.dictionaries(TEXTS, SCALARS, max_size=3))
VALUES: st.SearchStrategy[Any] = st.one_of(
    SCALARS, _FLAT, st.lists(SCALARS | _FLAT, max_size=3), st.dictionaries(TEXTS, SCALARS | _FLAT, max_size=2)
)
EXTENSIONS = st.one_of(  # which nobody sends
    st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=4)),
    st.builds(msgpack.Timestamp, st.integers(0, 1 << 40), st.integers(0, 999_999_999)),
)
MALFORMED = [  # msgpack headers without their contents, and other invalid values
    b"\xdd\xff\xff\xff\xff",
    b"\xdc\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xde\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xff",
    b"\xc9\xff\xff\xff\xff\x01",
    b"\xdd\x00\x00\x27\x10",
    b"\xc1",
    b"\xd9\x02\xff\xfe",  # no UTF-8
    b"\xa3\xed\xa0\x80",  # half a surrogate pair
    b"\xcb\x7f\xf8\x00\x00\x00\x00\x00\x00",  # not a number
    b"\xcb\x7f\xf0\x00\x00\x00\x00\x00\x00",  # infinity
    b"\xc7\x0c\xff" + b"\xff" * 12,  # an invalid timestamp
    b"\x81\x01\x02",  # a map whose key is a number
]


def nested(depth: int, header: bytes = b"\x91") -> bytes:
    """Return arrays nested `depth` deep."""
    return header * depth + b"\xc0"


RAW_VALUES: st.SearchStrategy[bytes] = st.one_of(
    VALUES.map(msgpack.packb),
    st.one_of(EXTENSIONS, st.lists(EXTENSIONS | SCALARS, max_size=4)).map(msgpack.packb),
    st.sampled_from(MALFORMED),
    st.builds(nested, st.sampled_from([10, 900, NESTING, 1023, 1100]), st.sampled_from([b"\x91", b"\x81\xa1k"])),
)
_INSERTED = st.binary(max_size=9) | RAW_VALUES


def raw_array(parts: list[bytes]) -> bytes:
    """Return the msgpack array of parts that are packed already."""
    return b"\xdc" + len(parts).to_bytes(2) + b"".join(parts)


@st.composite
def mutations(draw: st.DrawFn, valid: st.SearchStrategy[bytes]) -> bytes:
    """Draw valid bytes with one to three mutations: a bit flip, truncation, repetition, insertion or overwrite."""
    data = bytearray(draw(valid))
    for _ in range(draw(st.integers(1, 3))):
        place = draw(st.integers(0, len(data)))
        match draw(st.sampled_from(["flip", "cut", "repeat", "insert", "overwrite"])):
            case "flip" if place < len(data):
                data[place] ^= 1 << draw(st.integers(0, 7))
            case "cut":
                del data[place:]
            case "repeat":
                end = draw(st.integers(place, len(data)))
                data[place:place] = data[place:end]
            case "insert":
                data[place:place] = draw(_INSERTED)
            case _:
                malformed = draw(st.sampled_from(MALFORMED))
                data[place : place + len(malformed)] = malformed
    return bytes(data)


# Messages of a codec.

WORDS = st.text(max_size=5)
ADDRESSES = st.sampled_from(["host9:7071", "h:1", "[::1]:0"])
WORD_LISTS = st.lists(WORDS, max_size=3)
REPLICA_REPORTS = st.builds(
    ReplicaReport,
    st.integers(0, 3) | NUMBERS,
    st.sampled_from(["leader", "follower", "quarantined"]),
    WORDS,
    *[NUMBERS] * 3,
    st.lists(st.tuples(WORDS, NUMBERS), max_size=3),
    voters=st.none() | WORD_LISTS,
    in_sync=st.none() | WORD_LISTS,
    match_replicas=st.none() | st.lists(NUMBERS, max_size=3),
    events_per_minute=st.none() | NUMBERS,
)
DELETIONS_REPORTS = st.builds(
    DeletionsReport,
    waiting=st.lists(st.builds(WaitingReport, NUMBERS, NUMBERS, WORDS, WORD_LISTS.map(tuple)), max_size=3).map(tuple),
    files=st.lists(st.builds(FilesReport, *[NUMBERS] * 6, st.booleans()), max_size=3).map(tuple),
    lacks_room=st.booleans(),
)
FITTING: dict[Any, st.SearchStrategy[Any]] = {  # valid values for each field type
    NoneType: st.none(),
    object: VALUES,
    NodeInfo: st.builds(NodeInfo, *[st.text(min_size=1, max_size=5)] * 2, *[ADDRESSES] * 3),
    NodeRow: st.builds(NodeRow, WORDS, WORDS, ADDRESSES),
    MovedReport: st.builds(MovedReport, WORDS, ADDRESSES),
    WriteCount: st.builds(WriteCount, NUMBERS, NUMBERS, st.integers(0, TIMESTAMP_MAX >> COUNTER_BITS)),
    int: NUMBERS,
    str: st.text(max_size=20),
    bool: st.booleans(),
    bytes: st.binary(max_size=20),
    list[int]: st.lists(NUMBERS, max_size=3),
    tuple[int, ...]: st.lists(NUMBERS, max_size=3).map(tuple),
    Sequence[int]: st.lists(NUMBERS, max_size=3),
    Sequence[CutRow]: st.lists(st.builds(CutRow, NUMBERS, NUMBERS, NUMBERS), max_size=3),
    list[Any]: st.lists(VALUES, max_size=4),
    list[Any] | None: st.none() | st.lists(VALUES, max_size=4),
    dict[str, Any]: st.dictionaries(st.text(max_size=5), VALUES, max_size=3),
    dict[int, int]: st.dictionaries(NUMBERS, NUMBERS, max_size=3),
    ContextUsage: st.builds(
        ContextUsage, WORDS, NUMBERS, NUMBERS, st.integers(1, 16), *[NUMBERS] * 8, st.dictionaries(WORDS, NUMBERS)
    ),
    int | None: st.none() | NUMBERS,
    str | None: st.none() | st.text(max_size=20),
    bytes | None: st.none() | st.binary(max_size=20),
    ReplicaId: NUMBERS.filter(bool),
    list[str]: WORD_LISTS,
    tuple[str, ...]: WORD_LISTS.map(tuple),
    list[str] | None: st.none() | WORD_LISTS,
    list[ReplicaReport]: st.lists(REPLICA_REPORTS, max_size=3),
    list[GroupReport] | None: st.none()
    | st.lists(st.builds(GroupReport, NUMBERS, NUMBERS, WORDS, NUMBERS, NUMBERS), max_size=3),
    list[MembersReport] | None: st.none() | st.lists(st.builds(MembersReport, NUMBERS, WORDS, NUMBERS), max_size=3),
    ActivityReport | None: st.none()
    | st.builds(
        ActivityReport, NUMBERS, NUMBERS, st.dictionaries(WORDS, NUMBERS, max_size=3), NUMBERS, NUMBERS, NUMBERS
    ),
    SpaceReport | None: st.none() | st.builds(SpaceReport, NUMBERS, NUMBERS),
    DeletionsReport | None: st.none() | DELETIONS_REPORTS,
    BackupProblemReport | None: st.none() | st.builds(BackupProblemReport, WORDS, NUMBERS, WORDS),
}


def classes_of(codec: Any) -> list[type[Any]]:
    """Return the classes of all messages of a protocol."""
    return list(codec.classes.values())


def messages(kind: type[Any], **given: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Draw messages of a class with well-typed fields. `given` overrides the strategies of some fields."""
    return st.builds(kind, **(_fitting(kind) | given))


@cache
def _fitting(kind: type[Any]) -> dict[str, st.SearchStrategy[Any]]:
    hints = get_type_hints(kind)
    return {field.name: _within_bounds(_values_of(hints[field.name]), field.type) for field in fields(kind)}


def _within_bounds(values: st.SearchStrategy[Any], hint: Any) -> st.SearchStrategy[Any]:
    """Clamp the values of an integer field to the bounds that it declares."""
    if values is not NUMBERS:
        return values
    bounds = type_info(hint)
    return values.map(lambda number: min(max(number, bounds.ge or 0), bounds.le or UINT_MAX))


def _values_of(hint: Any) -> st.SearchStrategy[Any]:
    """Draw valid values of a type. Rows, lists, pairs and unions need no entry in `FITTING`."""
    if hint in FITTING:
        return FITTING[hint]
    if isinstance(hint, TypeAliasType) or get_origin(hint) is Annotated:  # `get_type_hints` does not look into aliases.
        return _values_of(hint.__value__ if isinstance(hint, TypeAliasType) else get_args(hint)[0])
    if not get_args(hint):
        return messages(hint)
    if get_args(hint)[-1] is ...:
        return st.lists(_values_of(get_args(hint)[0]), max_size=3).map(tuple)
    parts = [_values_of(each) for each in get_args(hint)]
    if get_origin(hint) in (list, Sequence):
        return st.lists(*parts, max_size=3)
    return st.tuples(*parts) if get_origin(hint) is tuple else st.one_of(parts)


@cache
def frames_with_a_wrong_field(kind: type[Any]) -> st.SearchStrategy[bytes]:
    """Draw header frames in which one field, or the code, is an arbitrary value."""
    valid = messages(kind)
    pack = partial(msgpack.packb, default=astuple)  # a field may hold typed rows

    @st.composite
    def frame(draw: st.DrawFn) -> bytes:
        message = draw(valid)
        parts = [msgpack.packb(kind.__struct_config__.tag), *map(pack, astuple(message))]
        parts[draw(st.integers(0, len(parts) - 1))] = draw(RAW_VALUES)
        return raw_array(parts)

    return frame()


def header_frames(codec: Any, kinds: list[type[Any]] | None = None) -> st.SearchStrategy[bytes]:
    """Draw header frames of every sort: arbitrary, valid, mutated, with a field of a wrong kind."""

    @cache
    def of(kind: type[Any]) -> st.SearchStrategy[bytes]:
        valid = messages(kind).map(codec.encode)
        return st.one_of(valid, mutations(valid), frames_with_a_wrong_field(kind))

    return st.one_of(st.binary(max_size=40), RAW_VALUES, st.sampled_from(kinds or classes_of(codec)).flatmap(of))


def nested_false_lengths(size: int) -> bytes:
    """Return nested array headers, each of which declares many items, but too few for msgpack to reject at once."""
    return (b"\xdd" + min(size, 10_000).to_bytes(4)) * (size // 5)


EMPTIES = [b"\x90", b"\x80", b"\xc7\x00\x01"]  # an empty array, map and extension


def full_of(item: bytes, count: int, size: int) -> bytes:
    """Return arrays in arrays, each of `count` items: as many as fit into `size` bytes, or as deep as msgpack goes."""
    each = b"\xdd" + count.to_bytes(4) + item * (count - 1)
    return each * min(1000, size // len(each)) + item
