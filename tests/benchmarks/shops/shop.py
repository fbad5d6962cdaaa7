"""The shop that both sides implement: orders with items, a table of their totals, and stock that orders reserve."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol
from uuid import UUID, uuid4

THREADS = 16
TIMEOUT_S = 120.0
ADDRESS, SKU, ITEM, CENTS = "1 Elm Row, 10115 Berlin, DE", "SKU-48211", "large oak desk lamp", 4990


def unique_name() -> str:
    """Return a name for a table or a context."""
    return f"t{uuid4().hex[:12]}"


@dataclass
class ReadModel:
    """A new table of totals, in an SQLite file if there is a `path`, and otherwise in PostgreSQL."""

    path: Path | None

    def __post_init__(self) -> None:
        table, mark = unique_name(), "?" if self.path else "%s"
        self.name = table
        self.create = f"CREATE TABLE IF NOT EXISTS {table} (id text PRIMARY KEY, customer text, cents bigint)"
        self.insert = f"INSERT INTO {table} VALUES ({mark}, {mark}, 0)"  # noqa: S608 - our own name
        self.update = f"UPDATE {table} SET cents = cents + {mark} WHERE id = {mark}"  # noqa: S608
        self.totals = f"SELECT count(*), sum(cents) FROM {table}"  # noqa: S608


class Shop(Protocol):
    """An empty shop of one side. Any thread may execute its commands, and each command appends one event."""

    def place(self, order: UUID) -> Any:
        """Begin an order, and return a token for that."""

    def start(self, order: UUID) -> object:
        """Begin an order in the fastest way."""

    def add_item(self, order: UUID) -> None:
        """Load an order, and add an item on condition that the order has not changed."""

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
