"""The shop that both sides implement: orders with items, a table of their totals, and stock that orders reserve."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID, uuid4

import msgspec

THREADS = 16
SAVED_TOGETHER = 100
TIMEOUT_S = 120.0
ADDRESS, SKU, ITEM, CENTS = "1 Elm Row, 10115 Berlin, DE", "SKU-48211", "large oak desk lamp", 4990


def unique_name() -> str:
    """Return a name for a table or a context."""
    return f"t{uuid4().hex[:12]}"


@dataclass
class ReadModel:
    """A new table of totals, in an SQLite file if there is a `path`, and otherwise in PostgreSQL.

    With `in_bulk`, a batch is written with one statement. The handler waits `handler_s` for each new order.
    """

    path: Path | None
    in_bulk: bool = False
    handler_s: float = 0

    def __post_init__(self) -> None:
        table, mark = unique_name(), "?" if self.path else "%s"
        self.name = table
        self.create = f"CREATE TABLE IF NOT EXISTS {table} (id text PRIMARY KEY, customer text, cents bigint)"
        self.totals = f"SELECT count(*), sum(cents) FROM {table}"  # noqa: S608 - our own name
        self._insert = f"INSERT INTO {table} VALUES ({mark}, {mark}, 0)"  # noqa: S608
        self._update = f"UPDATE {table} SET cents = cents + {mark} WHERE id = {mark}"  # noqa: S608
        self._upsert = f"""INSERT INTO {table} SELECT r->>0, r->>1, (r->2)::bigint FROM jsonb_array_elements(%s) r
            ON CONFLICT (id) DO UPDATE SET cents = {table}.cents + excluded.cents"""  # noqa: S608

    def apply(self, tx: Any, order: str, value: Any) -> None:
        """Write one event, which is either side's `Placed` or `ItemAdded`."""
        if hasattr(value, "cents"):
            tx.execute(self._update, (value.cents, order))
        else:
            if self.handler_s:
                time.sleep(self.handler_s)
            tx.execute(self._insert, (order, str(value.customer)))

    def apply_many(self, tx: Any, events: Iterable[tuple[str, Any]]) -> None:
        """Write such events with one statement."""
        customers, cents = {}, Counter[str]()
        for order, value in events:
            if hasattr(value, "cents"):
                cents[order] += value.cents
            else:
                customers[order] = value.customer
        rows = [(order, customers.get(order), cents[order]) for order in customers.keys() | cents.keys()]
        tx.execute(self._upsert, [msgspec.json.encode(rows).decode()])


class Shop(Protocol):
    """An empty shop of one side. Any thread may execute its commands, and each command appends one event."""

    def place(self, order: UUID) -> Any:
        """Begin an order, and return a token for that."""

    def start(self, order: UUID) -> object:
        """Begin an order in the fastest way."""

    def add_item(self, order: UUID) -> None:
        """Load an order, and add an item on condition that the order has not changed."""

    def add_to_busy(self, order: UUID) -> None:
        """Add an item to an order that other threads of this process want too."""

    def add_to_each(self, orders: Sequence[UUID], saved_together: int, /) -> None:
        """Add an item to each order. A side that needs transactions for speed may put so many orders into one."""

    def close_period(self, order: UUID) -> None:
        """Store an order's state, so that a load can begin there."""

    def load_cold(self, order: UUID) -> int:
        """Return the total of an order, from its last stored state on and without a cache."""

    def view_page(self, visit: UUID) -> None:
        """Append an event that no projection wants."""

    def tune_for(self, threads: int) -> None:
        """Choose the fastest settings that are correct if so many threads write. A new shop is ready for many."""

    def empty_cache(self) -> None:
        """Forget the states of all orders."""

    def projecting(self, model: ReadModel) -> AbstractContextManager[Callable[[Any], None]]:
        """Keep a read model in a thread, and yield a function that waits until it includes a token."""

    def rebuild_s(self, model: ReadModel) -> float:
        """Return how long a projection takes from its start until it has committed all events."""

    def reacting(self, one_target: bool, note: Callable[[], None]) -> AbstractContextManager[object]:
        """Reserve stock for each order in the background, and call `note` after each reservation is durable."""

    def close(self) -> None:
        """Close all connections."""
