"""The short way to an append ends where the usual one does."""

import pytest

from rewind import ANY, NewEvent, RewindError
from rewind.core.routing import Routing
from rewind.engine.calls import Calls
from rewind.events import Context
from rewind_cluster.names import DATA_BYTES_MAX

USUAL = {"stream": "order-1", "kind": "Placed", "data": b"{}", "expected": 3}
OTHERS = {
    "stream": ["größe", "", "a" * 256, 7],
    "kind": ["Geändert", "", "ä" * 128, ["Placed"]],
    "data": [b"", bytearray(b"{}"), bytes(DATA_BYTES_MAX), bytes(DATA_BYTES_MAX + 1), "{}"],
    "expected": [0, ANY, -2, 1 << 63, 1.0, True],
}


def outcome(make, *arguments):
    try:
        append = make(*arguments)
    except RewindError as error:
        return type(error), str(error)
    stream, expected, _, kind, data, metadata = append.single
    return stream, expected, kind, type(data), data, metadata, append.size, append.partition, append.timeout_us


@pytest.mark.parametrize("name", OTHERS)
def test_a_bare_append_is_made_and_refused_as_any_other(name):
    calls = Calls(Routing(), 1_000_000)
    calls.open_context(Context(number=2, name="shop", partition=3), "cluster")

    for value in (USUAL[name], *OTHERS[name]):
        stream, kind, data, expected = (USUAL | {name: value}).values()

        bare = outcome(calls.bare_append, stream, kind, data, expected)

        assert bare == outcome(calls.append, stream, NewEvent(kind, data), expected, None)
