"""The soak's application: a bank with transfers, holds that expire, customers, unique handles and two read models.

Reactions and timers do not check whether they have already run, so that a repetition shows in the events.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import rewind
from chaos.soak.site import Journal, Site
from rewind import app
from rewind.app import Codec, Timer, Tombstone

ACCOUNTS = 300
PREFIX = "account-"
OPENING_CENTS = 100_000
TICK = timedelta(seconds=5)
CLICKS = "clicks"  # a context with retention
CLICKS_AGE = timedelta(seconds=20)
GONE, KEPT = "ZZgone", "ZZkept"  # Files are searched for these. Data with the first is deleted in the end.
MAIL_FAILURE_CHANCE = 0.002
SCHEMA = """
CREATE TABLE IF NOT EXISTS balances_{0} (id text PRIMARY KEY, cents bigint);
CREATE TABLE IF NOT EXISTS names_{0} (id text PRIMARY KEY, name text)
"""


@dataclass
class Moved:
    """`kind` is opened, debited, credited, held, released or returned. `reference` names the transfer or the hold."""

    kind: str
    reference: str
    cents: int
    to: str = ""


@dataclass
class Registered:
    """A new customer, whose name is personal data."""

    customer: str
    name: str | None = None


@dataclass
class Claimed:
    """A handle that only one stream may have."""

    handle: int


@dataclass
class Ticked:
    """A firing of the recurring timer."""

    due_s: float


class State(NamedTuple):
    """The number of events so far, the balance, and the cents of each open hold."""

    events: int
    cents: int
    holds: dict[str, int]


CODEC = Codec(
    Moved | Registered | Claimed | Ticked,
    tags={"customer": "customer", "handle": "handle"},
    personal={Registered: {"name": "customer"}},
)


def evolve(state: State, value: object) -> State:
    """Return the state after an event."""
    if not isinstance(value, Moved):
        return state._replace(events=state.events + 1)
    holds = {reference: cents for reference, cents in state.holds.items() if reference != value.reference}
    if value.kind == "held":
        holds[value.reference] = -value.cents
    return State(state.events + 1, state.cents + value.cents, holds)


def commands(store: Any, kind: type = app.Commands, *, speculative: bool = False) -> Any:
    """Return the bank's commands. `kind` is `AsyncCommands` for an asyncio store."""
    return kind(store, CODEC, lambda: State(0, 0, {}), evolve, speculative=speculative)


def open_bank(site: Site, store: rewind.Store) -> None:
    """Create the accounts, the recurring timer, the context of clicks, and the tables in PostgreSQL."""
    with site.connect_postgresql() as database:
        database.execute(";".join(map(SCHEMA.format, ("live", "rebuilt"))))
    store.create_context(CLICKS)
    store.set_retention(CLICKS, max_age=CLICKS_AGE)
    bank = commands(store)
    for number in range(ACCOUNTS):
        bank.execute(f"{PREFIX}{number}", lambda _, number=number: [Moved("opened", str(number), OPENING_CENTS)])
    bank.execute(f"{PREFIX}clock", lambda _: [Timer.after("tick", TICK)])


def _is_debit(value: object) -> bool:
    return isinstance(value, Moved) and value.kind == "debited"


def credit(value: Any, _: rewind.Event) -> dict[str, Callable]:
    """React to a debit with its credit."""
    return {value.to: lambda _: [Moved("credited", value.reference, -value.cents)]} if _is_debit(value) else {}


def mail(site: Site, value: Any, _: rewind.Event, key: object) -> None:
    """Send a mail about a debit, which fails now and then."""
    if _is_debit(value):
        if random.random() < MAIL_FAILURE_CHANCE:
            raise ConnectionError("an injected failure of the mail service")
        site.write(Journal.MAILS, value.reference, key)


def timer_handlers(site: Site) -> dict[str, Callable]:
    """Return the handlers that release a hold, and that tick until the soak ends."""

    def release(state: State, timer: Timer) -> list[object]:
        reference = timer.name.partition(":")[2]
        return [Moved("released", reference, state.holds.get(reference, 0))]

    def tick(_: State, timer: Timer) -> list[object]:
        return [] if site.is_ending else [Ticked(timer.at.timestamp()), Timer("tick", timer.at + TICK)]

    return {"release": release, "tick": tick}


def sqlite_projection(site: Site, store: Any, name: str, kind: type = app.Projection) -> Any:
    """Return a read model in SQLite."""
    database = app.sqlite(site.directory / "bank.db", SCHEMA.format(name))
    return kind(store, name, CODEC, database, partial(_project, name, "?"))


def postgresql_projection(site: Site, store: rewind.Store, name: str) -> app.Projection:
    """Return an ordered read model in PostgreSQL."""
    return app.Projection(store, name, CODEC, site.connect_postgresql, partial(_project, name, "%s"), ordered=True)


def _project(name: str, placeholder: str, transaction: Any, value: object, event: rewind.Event) -> None:
    def execute(statement: str, *values: object) -> None:
        transaction.execute(statement.format(name).replace("?", placeholder), (event.stream, *values))

    if isinstance(value, Moved):
        execute(
            "INSERT INTO balances_{0} VALUES (?, ?) "
            "ON CONFLICT (id) DO UPDATE SET cents = balances_{0}.cents + excluded.cents",
            value.cents,
        )
    elif isinstance(value, Registered):
        execute("INSERT INTO names_{0} VALUES (?, ?)", value.name)
    elif isinstance(value, Tombstone) and value.covers(1, "name"):
        execute("UPDATE names_{0} SET name = NULL WHERE id = ?")
