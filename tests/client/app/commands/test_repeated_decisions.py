"""A command never succeeds without its events because `decide` ran twice."""

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice

import pytest
from app_examples.domain import CODEC, Added, RefusedError, append, commands_on, evolve

import rewind
from rewind import InvalidArgument, Match
from rewind.app import AsyncCommands, Codec, Commands

CALLS = {
    "one": lambda commands, decide: commands.execute("{k}s", decide),
    "many": lambda commands, decide: commands.execute_many(["{k}s"], lambda states: [decide(states[0])]),
    "query": lambda commands, decide: commands.execute_query(Match(types=["Added"]), "{k}s", decide, prefix="{k}"),
}


def losing_a_race(store, decide):
    """Return a `decide` during whose first call another writer appends 0."""
    rivals = [0]

    def interrupted(state):
        if rivals:
            append(store, "{k}s", rivals.pop())
        return decide(state)

    return interrupted


def numbers(store):
    return [CODEC.decode(event).n for event in store.read("{k}s")]


@pytest.fixture(params=["blocking", "speculative", "asyncio"])
def run(request, store, url):
    async def with_asyncio(call, decide):
        async with rewind.connect_async(url) as own:
            await call(AsyncCommands(own, CODEC, list, evolve), decide)

    if request.param == "asyncio":
        return lambda call, decide: asyncio.run(with_asyncio(call, decide))
    return lambda call, decide: call(commands_on(store, speculative=request.param == "speculative"), decide)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_an_iterator_that_a_lost_race_has_used_up_is_refused_and_a_list_works(store, run, call):
    def adding(lines):
        return losing_a_race(store, lambda _: (Added(n) for n in lines))

    with pytest.raises(InvalidArgument, match="give it a list"):
        run(call, adding(iter([1, 2, 3])))
    run(call, adding([1, 2, 3]))

    assert numbers(store) == [0, 0, 1, 2, 3]


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_decision_may_shrink_because_the_state_has_changed(store, run, call):
    run(call, losing_a_race(store, lambda state: [Added(n) for n in (0, 1) if Added(n) not in state]))

    assert numbers(store) == [0, 1]


@pytest.mark.parametrize(("kind", "stored"), [(iter, [0]), (list, [0, 1, 2, 3])])
def test_an_item_that_an_outdated_refusal_has_taken_is_not_dropped(store, kind, stored):
    def line(state, n):
        if not state:
            raise RefusedError
        return Added(n)

    lines = kind([1, 2, 3])

    with pytest.raises(InvalidArgument, match="give it a list") if kind is iter else nullcontext():
        commands_on(store).execute("{k}s", losing_a_race(store, lambda state: [line(state, n) for n in lines]))

    assert numbers(store) == stored


@dataclass
class Ordered:
    lines: list[int]


def test_an_iterator_within_one_event_is_refused_too(store):
    lines, commands = iter([1, 2]), Commands(store, Codec(Added | Ordered), list, evolve)

    with pytest.raises(InvalidArgument, match="give it a list"):
        commands.execute("{k}s", losing_a_race(store, lambda _: [Ordered(list(lines))]))


@pytest.mark.parametrize(
    "make",
    [
        lambda prices: lambda _: [Added(sum(prices))],
        lambda prices: partial(lambda _, form: [Added(sum(form["prices"]))], form={"prices": prices}),
        lambda prices: lambda _, bill=Ordered(prices): [Added(n) for n in islice(bill.lines, 1)],  # noqa: B008
    ],
    ids=["sum", "key", "field"],
)
def test_an_iterator_is_found_wherever_decide_holds_it(store, make):
    with pytest.raises(InvalidArgument, match="give it a list"):
        commands_on(store).execute("{k}s", losing_a_race(store, make(iter([1, 2]))))

    assert numbers(store) == [0]


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_decision_may_depend_on_the_clock_and_never_gets_an_earlier_state_again(store, run, call):
    states = []

    def bid(state):
        states.append(state)
        return [] if states[1:] else [Added(1)]  # The auction closes during the race.

    run(call, losing_a_race(store, bid))

    assert (states, numbers(store)) == ([[], [Added(0)]], [0])
