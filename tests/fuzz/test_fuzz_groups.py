"""Fuzzing of consumer group messages and records: any value is decoded or raises the documented error."""

from typing import Any

import pytest
from fuzzing.stored import group_payloads
from fuzzing.strategies import UINT_MAX, VALUES, search
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple

from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.group_records import pack_operation, unpack_operation
from rewind_cluster.protocol.group_messages import (
    Attempt,
    GroupRow,
    MemberRow,
    Park,
    ParkedRow,
    check_ascending,
)
from rewind_cluster.records import unpack_record
from rewind_cluster.wire import Number, Range, check_ranges, convert

SMALL = st.integers(-1, 4) | st.integers(0, UINT_MAX)
ROWS = st.lists(st.lists(SMALL | st.booleans() | st.binary(max_size=2) | VALUES, max_size=9) | VALUES, max_size=3)


@pytest.mark.parametrize("kind", [Attempt, Park, ParkedRow, GroupRow, MemberRow])
def test_any_rows_are_of_their_kind_or_a_protocol_error(kind: Any) -> None:
    @search(150)
    @given(ROWS)
    def check(rows: list[Any]) -> None:
        try:
            made = convert(rows, list[kind])
        except ProtocolError:
            return

        for row, sent in zip(made, rows, strict=True):  # A field that is left out has its default.
            assert astuple(row)[: len(sent)] == tuple(sent[: len(kind.__struct_fields__)])
        assert all(0 <= field <= UINT_MAX for row in made for field in astuple(row) if type(field) is int)

    check()


@search(200)
@given(st.lists(st.lists(st.integers(-1, 9) | SMALL | VALUES, max_size=3) | VALUES, max_size=4))
def test_any_ranges_ascend_or_are_a_protocol_error(pairs: list[Any]) -> None:
    try:
        ranges = check_ranges(convert(pairs, list[Range]))
    except ProtocolError:
        return

    flat = [position for span in ranges for position in span]
    assert flat == sorted(flat)
    assert all(1 <= first <= last <= UINT_MAX for first, last in ranges)
    assert len({first for first, _ in ranges} | {-last for _, last in ranges}) == 2 * len(ranges)


@search(200)
@given(st.lists(SMALL | VALUES, max_size=4))
def test_any_numbers_ascend_or_are_a_protocol_error(numbers: list[Any]) -> None:
    try:
        unpacked = check_ascending(convert(numbers, list[Number]))
    except ProtocolError:
        return

    assert unpacked == sorted(set(unpacked))
    assert all(type(number) is int and 0 <= number <= UINT_MAX for number in unpacked)


@search(300)
@given(group_payloads() | VALUES | st.lists(VALUES, max_size=9))
def test_any_operation_round_trips_through_the_log_or_is_corrupt(payload: Any) -> None:
    try:
        operation = unpack_operation(payload)
    except DamagedError:
        return

    assert unpack_operation(unpack_record(pack_operation(operation)).payload) == operation
