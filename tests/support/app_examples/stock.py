"""Orders that reserve and release stock, and the program of their reactor's processes."""

import asyncio
from dataclasses import dataclass
from functools import partial

import rewind
from app_examples.domain import WAIT_S
from rewind.app import AsyncCommands, AsyncReactor, Codec, Commands, Reactor
from rewind.app.commands import drafts

ACK_INTERVAL_S = 2  # the longest, so that a kill loses many acknowledgements


@dataclass
class Ordered:
    items: list[str]


@dataclass
class Withdrawn:
    items: list[str]


@dataclass
class Reserved:
    order: str


@dataclass
class Released:
    order: str


ORDERS, STOCK = Codec(Ordered | Withdrawn), Codec(Reserved | Released)


def evolve(holders, event):
    return holders | {event.order} if isinstance(event, Reserved) else holders - {event.order}


def reserve(order, holders):
    return [] if order in holders else [Reserved(order)]


def release(order, holders):
    return [Released(order)] if order in holders else []


def react(value, event):
    decide = partial(reserve if isinstance(value, Ordered) else release, event.stream)
    return {f"stock-{item}": decide for item in value.items}


def run_reactor(url, is_async, plant):
    if plant:
        plant()
    asyncio.run(_run_async(url)) if is_async else _run(url)


def _run(url):
    with rewind.connect(url, timeout=WAIT_S) as store:
        store.group = partial(store.group, ack_interval=ACK_INTERVAL_S)
        Reactor(Commands(store, STOCK, frozenset, evolve), "reserve", ORDERS, react, after=None, prefix="order-").run()


async def _run_async(url):
    async with rewind.connect_async(url, timeout=WAIT_S) as store:
        store.group = partial(store.group, ack_interval=ACK_INTERVAL_S)
        stock = AsyncCommands(store, STOCK, frozenset, evolve)
        await AsyncReactor(stock, "reserve", ORDERS, react, after=None, prefix="order-").run()


def plant_missing_receipt():
    draft = drafts.Drafter._draft
    drafts.Drafter._draft = lambda *arguments: draft(*arguments) if arguments[-1] else None
