"""The soak's application: a bank with transfers, holds that expire, customers, unique handles and two read models.

Reactions and timers do not check whether they have already run, so that a repetition shows in the events.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import rewind
from chaos.soak.site import CALL_S, Site
from rewind import app
from rewind.app import Codec, Timer, Tombstone

PREFIX = "account-"
ACCOUNTS = [f"{PREFIX}{number}" for number in range(300)]  # These keep all their events, so that their ageing shows.
SAVINGS = [f"{PREFIX}savings-{number}" for number in range(12)]  # The bookkeeper closes their books.
OPENING_CENTS = 100_000
TOTAL_CENTS = OPENING_CENTS * (len(ACCOUNTS) + len(SAVINGS))
TICK = timedelta(seconds=5)
GROUPS = "credit", "mail"
CLICKS = "clicks"  # a context with retention
CLICKS_AGE = timedelta(seconds=20)
GONE, KEPT = "ZZgone", "ZZkept"  # Files are searched for these. Data with the first is deleted in the end.
# An export reads ahead of its output. With these statements before them, it reads the accounts only later.
STATEMENTS, STATEMENT_BYTES = 48, 256 * 1024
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
class CarriedForward:
    """The summary that replaces an account's earlier events."""

    cents: int
    holds: dict[str, int]


@dataclass
class Drafted:
    """The name of a payee in a draft, which is a stream that is soon deleted."""

    name: str


@dataclass
class Filed:
    """An old statement."""

    text: str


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
    Moved | CarriedForward | Drafted | Filed | Registered | Claimed | Ticked,
    tags={"customer": "customer", "handle": "handle"},
    personal={Registered: {"name": "customer"}},
)


def initial() -> State:
    """Return the state of an empty stream."""
    return State(0, 0, {})


def evolve(state: State, value: object) -> State:
    """Return the state after an event."""
    if isinstance(value, CarriedForward):
        return State(state.events + 1, value.cents, value.holds)
    if not isinstance(value, Moved):
        return state._replace(events=state.events + 1)
    holds = {reference: cents for reference, cents in state.holds.items() if reference != value.reference}
    if value.kind == "held":
        holds[value.reference] = -value.cents
    return State(state.events + 1, state.cents + value.cents, holds)


def commands(store: Any, kind: type = app.Commands, **options: bool) -> Any:
    """Return the bank's commands. `kind` is `AsyncCommands` for an asyncio store."""
    return kind(store, CODEC, initial, evolve, **options)


def open_bank(site: Site, store: rewind.Store) -> None:
    """Create the statements, the accounts, the groups, the recurring timer, the clicks' context and the tables."""
    with site.connect_postgresql() as database:
        database.execute(";".join(map(SCHEMA.format, ("live", "rebuilt"))))
    store.create_context(CLICKS)
    store.set_retention(CLICKS, max_age=CLICKS_AGE)
    for group in GROUPS:  # A truncation waits only for the groups that exist.
        store.reset_group(group, None)
    for number in range(STATEMENTS):
        store.append(f"statement-{number}", CODEC.encode(Filed("x" * STATEMENT_BYTES)))
    for account in *ACCOUNTS, *SAVINGS:
        store.append(account, CODEC.encode(Moved("opened", account, OPENING_CENTS)))
    commands(store).execute(f"{PREFIX}clock", lambda _: [Timer.after("tick", TICK)], timeout=CALL_S)


def is_debit(value: object) -> bool:
    """Return whether an event begins a transfer."""
    return isinstance(value, Moved) and value.kind == "debited"


def credit(value: Any, _: rewind.Event) -> dict[str, Callable]:
    """React to a debit with its credit."""
    return {value.to: lambda _: [Moved("credited", value.reference, -value.cents)]} if is_debit(value) else {}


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
    elif isinstance(value, CarriedForward):  # Only a rebuild takes it, or it would hide a wrong sum.
        execute("INSERT INTO balances_{0} VALUES (?, ?) ON CONFLICT (id) DO NOTHING", value.cents)
    elif isinstance(value, Registered | Drafted):
        execute("INSERT INTO names_{0} VALUES (?, ?)", value.name)
    elif isinstance(value, Tombstone) and value.type == "$deleted":
        execute("DELETE FROM names_{0} WHERE id = ?")
    elif isinstance(value, Tombstone) and value.covers(1, "name"):
        execute("UPDATE names_{0} SET name = NULL WHERE id = ?")
