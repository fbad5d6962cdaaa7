"""Values in error texts."""

from functools import reduce

import pytest

from rewind_cluster.names import SHOWN_CHARACTERS_MAX, shown


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


class ManyLines:
    def __repr__(self) -> str:
        return "one\ntwo\x1b[2J\ud800"


AWKWARD = {
    "text": "x" * 1_000_000,
    "bytes": bytes(1_000_000),
    "number": 10**5000,
    "wide": [{"data": "x" * 1000}] * 1000,
    "deep": reduce(lambda inner, _: [inner], range(5000), [0]),
    "unprintable": Unprintable(),
    "many lines": ManyLines(),
}


@pytest.mark.parametrize("value", ["order-1", "Zoë\n", b"\x00", 17, None, 1.5, ("a", 1), {"a": [1]}])
def test_a_short_value_is_shown_as_its_repr(value: object) -> None:
    assert shown(value) == repr(value)


@pytest.mark.parametrize("name", AWKWARD)
def test_any_value_is_shown_as_one_short_printable_line(name: str) -> None:
    text = shown(AWKWARD[name])

    assert 0 < len(text) <= SHOWN_CHARACTERS_MAX
    assert text.isprintable()
