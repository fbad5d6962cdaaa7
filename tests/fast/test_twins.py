"""Each twin of the native module does what its reference does, and survives whatever it is given."""

import runpy
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from fuzzing.twin_calls import CALLS, ODD_APPENDS, STORED_EVENTS, STORED_RUN, STRANGERS, USUAL, at_limits, stored
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rewind_cluster.fast import NATIVE, PAIRS, Pair

BUILD = Path(__file__).parents[2] / "cluster" / "build_fast.py"


@pytest.fixture(scope="module")
def native(tmp_path_factory: pytest.TempPathFactory) -> ModuleType:
    """Return the module that is installed, else one that is built here and now."""
    if NATIVE is not None:
        return NATIVE
    library = runpy.run_path(str(BUILD))["build"](tmp_path_factory.mktemp("fast"), "-O0")
    spec = spec_from_file_location("_fast", library)
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def outcome(function: Callable[..., Any], arguments: tuple[Any, ...]) -> str:
    """Return what a call returns, yields or raises, and what it leaves of its arguments. As text: 1 is not True."""
    arguments, told = deepcopy(arguments), []
    try:
        result = function(*arguments)
        told.extend(result if isinstance(result, Iterator) else [result])
    except Exception as error:  # noqa: BLE001 - the twin has to raise the same
        told.append(error)
    return repr((told, arguments))


def spoilt(value: Any) -> Iterator[Any]:
    """Yield a value with each of its parts replaced by each stranger, left out, or with one bit flipped."""
    yield from STRANGERS
    if isinstance(value, bytes):
        for place, byte in enumerate(value):
            yield value[:place]
            yield from (value[:place] + bytes([byte ^ 1 << bit]) + value[place + 1 :] for bit in range(8))
        yield value + b"\0"
    elif isinstance(value, list | tuple):
        make = getattr(value, "_make", type(value))
        yield value[1:]
        for place, item in enumerate(value):
            yield from (make([*value[:place], other, *value[place + 1 :]]) for other in spoilt(item))


def test_each_twin_is_tested() -> None:
    assert CALLS.keys() == USUAL.keys() == PAIRS.keys()


@pytest.mark.parametrize("name", CALLS)
@settings(suppress_health_check=[HealthCheck.too_slow], max_examples=60)
@given(data=st.data())
def test_a_twin_does_what_its_reference_does(native: ModuleType, name: str, data: st.DataObject) -> None:
    pair, arguments = PAIRS[name], data.draw(CALLS[name])

    assert outcome(pair.twin(native), arguments) == outcome(pair.reference, arguments)


@pytest.mark.parametrize("name", USUAL)
def test_a_twin_does_what_is_usual_without_its_reference(native: ModuleType, name: str) -> None:
    reference, handed = PAIRS[name]
    alone = Pair(reference, tuple(None if each is reference else each for each in handed))

    assert "Error" not in outcome(reference, USUAL[name])
    assert outcome(alone.twin(native), USUAL[name]) == outcome(reference, USUAL[name])


@pytest.mark.parametrize("oddity", ODD_APPENDS, ids=str)
def test_an_append_that_is_out_of_the_ordinary_is_sent_alike(native: ModuleType, oddity: dict[str, Any]) -> None:
    pair, ((first, second),) = PAIRS["runs_of"], USUAL["runs_of"]
    arguments = ([replace(first, **oddity), second],)

    assert outcome(pair.twin(native), arguments) == outcome(pair.reference, arguments)


@pytest.mark.parametrize("beyond", [0, 1])
def test_limits_are_the_same_to_the_byte(native: ModuleType, beyond: int) -> None:
    calls = at_limits(beyond)

    differing = [
        name
        for name, arguments in calls
        if outcome(PAIRS[name].twin(native), arguments) != outcome(PAIRS[name].reference, arguments)
    ]

    assert differing == []


@pytest.mark.parametrize("name", ["checked_ids", "iterate_body", "read_part", "unpack_run"])
def test_damage_is_judged_alike_wherever_it_is(native: ModuleType, name: str) -> None:
    pair, (sound, *others) = PAIRS[name], USUAL[name]

    for damaged in spoilt(sound):
        if type(damaged) is type(sound):
            assert outcome(pair.twin(native), (damaged, *others)) == outcome(pair.reference, (damaged, *others))


@pytest.mark.parametrize("part", [("a", 1, 2), ("{b}", 7, 1), ("a", 3, 1), ("a", 1, 1)], ids=str)
def test_a_wrong_record_under_a_valid_checksum_is_judged_alike(native: ModuleType, part: tuple[str, int, int]) -> None:
    pair = PAIRS["read_part"]
    twin = pair.twin(native)
    entries = [stored(run, STORED_EVENTS) for run in spoilt(STORED_RUN) if isinstance(run, bytes)]
    entries += [stored(STORED_RUN, events) for events in spoilt(STORED_EVENTS) if isinstance(events, bytes)]

    for entry in entries:
        assert outcome(twin, (*entry, *part)) == outcome(pair.reference, (*entry, *part))


@pytest.mark.parametrize("name", USUAL)
def test_arguments_that_make_no_sense_end_no_process_and_are_let_go(native: ModuleType, name: str) -> None:
    twin = PAIRS[name].twin(native)

    for arguments in spoilt(USUAL[name]):
        with suppress(Exception):
            twin(*deepcopy(arguments))
    stranger = object()
    with suppress(Exception):
        twin(*[stranger] * len(USUAL[name]))

    assert sys.getrefcount(stranger) == 2
