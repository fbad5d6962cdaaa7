"""A shop: orders as commands, a table of them, a timer for unpaid ones, a reactor for stock, and a forgotten buyer.

Run it against `rewind-node dev`. It writes `shop.db` and `timers.db` into the current directory:

    python client/examples/shop.py
"""

import argparse
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from sqlite3 import Connection
from uuid import uuid4

import rewind
from rewind.app import Codec, Commands, Erased, Projection, Reactor, Timer, Timers, Tombstone, Workers, sqlite

# The domain.

TIME_TO_PAY = timedelta(minutes=15)


@dataclass
class Placed:
    """An order was placed. Only this event has personal data."""

    buyer: str


@dataclass
class Paid:
    """The money has come."""

    cents: int


@dataclass
class Cancelled:
    """The order will not be delivered."""

    reason: str


Order = Placed | Paid | Cancelled | Erased


def evolve(_: str, event: Order) -> str:
    """Return an order's status, which is the name of its last event."""
    return event.current_type if isinstance(event, Erased) else type(event).__name__


def place(buyer: str) -> list[Order | Timer]:
    """Place an order, which must be paid in time."""
    return [Placed(buyer), Timer.after("unpaid", TIME_TO_PAY)]


def pay(status: str, cents: int) -> list[Order | Timer]:
    """Pay for an open order."""
    if status != "Placed":
        raise ValueError("the order is not open")
    return [Paid(cents), Timer.cancel("unpaid")]


def expire(status: str, _: Timer) -> list[Order]:
    """Cancel an order that is still open."""
    return [Cancelled("unpaid")] if status == "Placed" else []


# The stock of the only article, whose state is the orders that hold a copy.

STOCK = "stock-book"
COPIES = 100


@dataclass
class Reserved:
    """A copy is set aside."""

    order: str


@dataclass
class SoldOut:
    """No copy was left. A reactor refuses with an event, because an exception would be retried."""

    order: str


@dataclass
class Released:
    """A copy is for sale again."""

    order: str


Stock = Reserved | SoldOut | Released


def evolve_stock(holders: set[str], event: Stock) -> set[str]:
    """Return the orders that hold a copy."""
    return holders | {event.order} if isinstance(event, Reserved) else holders - {event.order}


def keep_stock(value: Order | Tombstone, event: rewind.Event) -> dict[str, Callable[[set[str]], list[Stock]]]:
    """Reserve a copy for a new order, and release that of a cancelled one."""
    order = event.stream
    match value:
        case Placed() | Erased(current_type="Placed"):
            return {STOCK: lambda holders: [Reserved(order) if len(holders) < COPIES else SoldOut(order)]}
        case Cancelled():
            return {STOCK: lambda holders: [Released(order)] if order in holders else []}
        case _:
            return {}


# The read model.

SCHEMA = "CREATE TABLE IF NOT EXISTS orders (id PRIMARY KEY, buyer, status, placed_version)"


def show(tx: Connection, value: Order | Tombstone, event: rewind.Event) -> None:
    """Keep a row for each order."""
    match value:
        case Placed(buyer):
            tx.execute("INSERT INTO orders VALUES (?, ?, 'Placed', ?)", (event.stream, buyer, event.version))
        case Erased(current_type="Placed"):
            tx.execute("INSERT INTO orders VALUES (?, NULL, 'Placed', ?)", (event.stream, event.version))
        case Tombstone():
            row = tx.execute("SELECT placed_version FROM orders WHERE id = ?", (event.stream,)).fetchone()
            if row and value.covers(row[0], "buyer"):
                tx.execute("UPDATE orders SET buyer = NULL WHERE id = ?", (event.stream,))
        case _:
            tx.execute("UPDATE orders SET status = ? WHERE id = ?", (event.type, event.stream))


# The wiring.


def main(arguments: list[str] | None = None) -> None:
    """Place an order, wait for its stock, pay for it, forget its buyer, and print the result of each step."""
    parser = argparse.ArgumentParser(description="Take an order through a small shop.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    codec = Codec(Order)
    order = f"shop-{uuid4()}"

    with rewind.connect(parser.parse_args(arguments).servers) as store:
        database = sqlite("shop.db", SCHEMA)
        orders = Commands(store, codec, str, evolve)
        timers = Timers(orders, {"unpaid": expire}, "timers.db", prefix="shop-")
        view = Projection(store, "orders", codec, database, show, prefix="shop-")
        stock = Commands(store, Codec(Stock), set[str], evolve_stock)
        reactor = Reactor(stock, "stock", codec, keep_stock, prefix="shop-", after=rewind.NOW)

        def print_row(token: str | None) -> None:
            view.wait_for(token)
            with database() as tx:
                print(*tx.execute("SELECT buyer, status FROM orders WHERE id = ?", (order,)).fetchone())

        with Workers(timers, view, reactor), store.subscribe_stream(STOCK, after=rewind.NOW) as answers:
            placed = orders.start(order, place("Ada"), id="request-1")
            print_row(placed.token)
            cause = f"{order}:{placed.version}"
            print(next(event.type for event in answers if event.metadata.get("causation_id") == cause))
            paid = orders.execute(order, lambda status: pay(status, 990), id="request-2")
            print_row(paid.token)
            if erased := store.erase(order, [placed.version]):
                print_row(erased.token)


if __name__ == "__main__":
    main()
