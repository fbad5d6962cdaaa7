"""A check gives the same result however a type is spelt, and whatever a function's other annotations name."""

from dataclasses import make_dataclass
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Annotated
from uuid import UUID, uuid4

import pytest
from app_examples.domain import CODEC, Added, Rang

from rewind import InvalidArgument
from rewind.app import Codec, Commands, Erased

if TYPE_CHECKING:
    from decimal import Decimal

type Maybe[T] = T | None
type Same[T] = T
type Last[*Ts, T] = T | int
type OrUuid[A, B = UUID] = A | B
type Many[T] = list[T]
type Missing = None
type NotYet = str | None


class Decorated:
    def __init__(self, function):
        update_wrapper(self, function)

    def __call__(self, *arguments):
        return self.__wrapped__(*arguments)


def returning_none(result):
    def evolve(_state: Decimal, _event: Added) -> result:
        return None

    return evolve


WRAPPERS = [
    lambda function: function,
    Decorated,
    partial,
    lambda function: Decorated(partial(function)),
    lambda function: partial(Decorated(function)),
]


@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.parametrize("result", [int, Same[int], "int", list[int | None]], ids=str)
def test_a_forgotten_return_is_refused_beside_a_name_that_only_type_checkers_import(store, result, wrap):
    with pytest.raises(InvalidArgument, match="returned None for Added"):
        Commands(store, CODEC, int, wrap(returning_none(result))).start("s", [Added(1)])

    assert store.version("s") == 0


@pytest.mark.parametrize(
    "result",
    [
        int | NotYet,
        Annotated[int | None, "x"],
        Maybe[int],
        Last[str, str, None],
        int | Missing,
        "int | None",
        "Decimal",
    ],
    ids=str,
)
def test_none_is_a_state_however_the_result_is_spelt_and_the_function_is_wrapped(store, result):
    for number, wrap in enumerate(WRAPPERS):
        assert Commands(store, CODEC, int, wrap(returning_none(result))).start(f"s{number}", [Added(1)]).state is None


@pytest.mark.parametrize("owner", [Maybe[UUID], OrUuid[None]], ids=str)
def test_a_misspelt_id_is_refused_if_its_type_is_behind_a_generic_alias(store, owner):
    placed = make_dataclass("Placed", [("customer", owner), ("name", str | None, None)])
    codec = Codec(placed | Erased, tags={"customer": "customer"}, personal={placed: {"name": "customer"}})
    orders, customer = Commands(store, codec, int, lambda count, _: count + 1), uuid4()
    orders.start("order", [placed(customer, "Ada")])

    with pytest.raises(InvalidArgument, match="customer"):
        orders.forget(f"customer:{str(customer).upper()}")
    orders.forget(f"customer:{customer}")

    assert b"Ada" not in next(store.read("order")).data


def test_a_generic_alias_in_a_conversion_leaves_the_filter_that_projections_have_stored():
    def convert(data) -> Many[Added]:
        return [Added(n) for n in data]

    assert set(Codec(Added | Rang, old={"AddedMany": convert}).only(Rang).types) == {"Rang", "AddedMany"}
