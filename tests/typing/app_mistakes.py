"""Mistakes with `rewind.app` that both type checkers must report: each fails on an `ignore` that is not needed."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type

from rewind import NOW, AsyncStore, Event, Match, Store
from rewind.app import (
    AsyncEffects,
    Codec,
    Commands,
    Effects,
    Erased,
    Memory,
    Projection,
    Reactor,
    Timer,
    Timers,
    settle,
    settle_async,
)


@dataclass
class Placed:
    buyer: str


@dataclass
class Paid:
    cents: int


@dataclass
class Foreign:
    pass


def evolve(count: int, _: Placed | Paid) -> int:
    return count + 1


def evolve_only_paid(count: int, _: Paid) -> int:
    return count + 1


def fire_foreign(_count: int, _timer: Timer) -> list[Foreign]:
    return [Foreign()]


def react_foreign(_value: object, _event: Event) -> dict[str, Callable[[int], list[Foreign]]]:
    return {}


def apply_without_tombstones(_model: int, _value: Placed | Paid, _event: Event) -> None:
    pass


def perform_without_tombstones(_value: Placed | Paid, _event: Event, _key: str) -> None:
    pass


async def send(_value: object, _event: Event, _key: str) -> None:
    pass


async def with_asyncio(store: AsyncStore) -> None:
    async with AsyncEffects(store, "e", Codec(Paid), send, after=None) as effects:
        await effects.catch_up(timeout=5)
    await settle_async(effects)

    settle(effects)  # type: ignore[arg-type]
    Effects(store, "e", Codec(Paid), send, after=None)  # type: ignore[arg-type]


def derived_codecs(store: Store) -> None:
    joined = Codec(Placed) | Codec(Paid)
    assert_type(joined, Codec[Placed | Paid])
    assert_type(joined | Codec(Foreign), Codec[Placed | Paid | Foreign])
    assert_type(joined.only(Paid), Codec[Paid])
    assert_type(joined.only(Placed, Paid), Codec[Placed | Paid])
    assert_type(joined.only(Placed | Paid), Codec[Placed | Paid])
    assert_type(joined.only(Placed | Paid, Erased), Codec[Placed | Paid | Erased])
    assert_type(
        Codec(Placed | Paid, old={"Old": lambda _: [Foreign()], Foreign: lambda _: Paid(1)}), Codec[Placed | Paid]
    )
    Commands(store, joined.only(Paid), int, evolve_only_paid)

    Commands(store, joined, int, evolve_only_paid)  # type: ignore[arg-type]
    joined.only(Paid).encode(Foreign())  # type: ignore[arg-type]


def mistakes(store: Store) -> None:
    codec = Codec(Placed | Paid)
    orders = Commands(store, codec, int, evolve)
    assert_type(orders.execute("s", lambda _: [Paid(1), Timer.keep()]).events, tuple[Placed | Paid, ...])
    assert_type(orders.load("s").state, int)
    assert_type(orders.load("s", version=1).state, int)
    orders.load("s", until="yesterday")  # type: ignore[arg-type]
    assert_type(orders.execute("s", lambda _: [Paid(1)], expected=3).version, int)
    with Reactor(orders, "r", codec, lambda _, event: {event.stream: lambda _: [Paid(1)]}, after=NOW) as reactor:
        reactor.catch_up(timeout=5)
        assert_type(reactor.error, Exception | None)

    repairing = Codec(Placed | Paid, repair={Paid: lambda data: Paid(round(data["cents"])), "Placed": lambda _: None})
    assert_type(Commands(store, repairing, int, evolve).execute("s", lambda _: []).events, tuple[Placed | Paid, ...])
    assert_type(repairing.check(store.read_all()).unread[0].key, str)
    effects = Effects(store, "e", codec, lambda _value, _event, key: assert_type(key, str), after=NOW)
    orders.execute("s", lambda _: [Timer.after("t", timedelta(days=1))])
    settle(reactor, effects, Timers(orders, {}, prefix=""))

    settle([reactor])  # type: ignore[arg-type]
    Timer("t", timedelta(days=1))  # type: ignore[arg-type]
    Effects(store, "e", codec, perform_without_tombstones, after=NOW)  # type: ignore[arg-type]
    codec.encode(Foreign())  # type: ignore[arg-type]
    orders.execute("s", lambda _: [Foreign()])  # type: ignore[list-item]
    orders.execute_query(Match(), "s", lambda _: [Timer.keep()])  # type: ignore[list-item]
    Commands(store, codec, int, evolve_only_paid)  # type: ignore[arg-type]
    orders.execute("s", lambda _: [], expected=None)  # type: ignore[arg-type]
    Reactor(orders, "r", codec, react_foreign, after=NOW)  # type: ignore[arg-type]
    Timers(orders, {"t": fire_foreign}, "timers.db", prefix="")  # type: ignore[dict-item]
    Projection(store, "p", codec, Memory(int), apply_without_tombstones)  # type: ignore[arg-type]
