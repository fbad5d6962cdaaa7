"""The workloads of `applications.py`, which are the same for both sides."""

import itertools
import queue
import random
import sqlite3
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import cached_property, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import UUID, uuid4

import psycopg

from rewind.app.commands.entries import LEASE_S
from rewind.bench.fleet import BenchError
from shops.shop import CENTS, THREADS, TIMEOUT_S, ReadModel, Shop, unique_name

STREAM_EVENTS = 20
WARM_UP = 7 * THREADS  # These commands are not timed. psycopg prepares a statement at its sixth use on a connection.
PAUSE_S = (0.004, 0.012)  # between the commands whose latency is measured
# Rewind trusts a cached stream for one second, and `speculative` for five. The pause puts each stream between the two.
CACHED_PAUSE_S = 2
CACHED_STREAMS = 240  # At 80 commands a second, so many take the remaining three seconds.
BUYERS = 50  # threads on one stream
OTHER_EVENTS_PER_S = 200  # `eventsourcing` does not take many more beside the commands that are timed.
HANDLER_S = 0.005
PERIOD_EVENTS = 100  # between two closing events or snapshots


def rate(command: Callable[[UUID], object], orders: Sequence[UUID], threads: int = THREADS) -> float:
    """Execute a command for each order, and return how many that were a second."""
    began_s = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(lambda first: list(map(command, orders[first::threads])), range(threads)))
    return len(orders) / (time.perf_counter() - began_s)


def new_orders(count: int) -> list[UUID]:
    """Return the IDs of some orders."""
    return [uuid4() for _ in range(count)]


class Side:
    """The workloads on the shops of one side. A round has `size` commands or reactions."""

    def __init__(self, open_shop: Callable[[], Shop], size: int, postgresql: str, stack: ExitStack) -> None:
        self._open, self._size, self._postgresql, self._stack = open_shop, size, postgresql, stack
        self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="rewind-applications-")))
        self._orders, self._items = new_orders(size), 0  # in `_history`

    @cached_property
    def _history(self) -> Shop:
        shop = self._stack.enter_context(closing(self._open()))
        rate(shop.place, self._orders)
        for _ in range(STREAM_EVENTS - 1):
            self._add_items(shop, self._orders, THREADS)
        return shop

    def _add_items(self, shop: Shop, orders: Sequence[UUID], threads: int) -> float:
        self._items += len(orders)
        shop.tune_for(threads)
        return rate(shop.add_item, orders, threads)

    def new(self, threads: int, method: str = "place") -> float:
        """Return the rate of commands that begin a stream."""
        with closing(self._open()) as shop:
            shop.tune_for(threads)
            rate(getattr(shop, method), new_orders(WARM_UP), threads)
            return rate(getattr(shop, method), new_orders(self._size), threads)

    def cold(self, threads: int) -> float:
        """Return the rate of commands that must read their stream. Each round makes the streams one event longer."""
        self._history.empty_cache()
        return self._add_items(self._history, self._orders, threads)

    def cached(self, threads: int) -> float:
        """Return the rate of commands on streams that this process has written last, before a pause."""
        shop, orders, began_s = self._history, self._orders[:CACHED_STREAMS], time.perf_counter()
        self._add_items(shop, orders, THREADS)
        written_s = time.perf_counter() - began_s
        time.sleep(CACHED_PAUSE_S)
        found = self._add_items(shop, orders, threads)
        if CACHED_PAUSE_S + max(written_s, len(orders) / found) >= LEASE_S:
            raise BenchError(f"cached streams became older than {LEASE_S:g} s on this machine; give a smaller --size")
        return found

    def busy(self) -> float:
        """Return the rate of commands that many threads execute on one stream."""
        with closing(self._open()) as shop:
            shop.tune_for(1)  # `add_to_busy` writes from one thread at a time.
            shop.place(order := uuid4())
            rate(shop.add_to_busy, [order] * WARM_UP, BUYERS)
            return rate(shop.add_to_busy, [order] * 4 * self._size, BUYERS)

    def bulk(self, saved_together: int) -> float:
        """Return the rate at which one thread adds an item to each of many cold streams."""
        self._history.empty_cache()
        self._history.tune_for(1)
        self._items += self._size
        began_s = time.perf_counter()
        self._history.add_to_each(self._orders, saved_together)
        return self._size / (time.perf_counter() - began_s)

    @cached_property
    def _long(self) -> tuple[Shop, UUID]:
        shop, order = self._stack.enter_context(closing(self._open())), uuid4()
        shop.tune_for(1)
        shop.place(order)
        for number in range(10 * self._size):
            shop.add_item(order)
            if number % PERIOD_EVENTS == PERIOD_EVENTS // 2:
                shop.close_period(order)
        return shop, order

    def long_ms(self) -> float:
        """Return the median time that a cold load of a long stream takes, and check its result."""
        shop, order = self._long

        def load(_: UUID) -> None:
            if (cents := shop.load_cold(order)) != 10 * self._size * CENTS:
                raise BenchError(f"a long stream has the wrong total {cents}")

        return self._latency_ms(load)

    def visible_ms(self, *, in_sqlite: bool) -> float:
        """Return the median time from the beginning of a command until its caller knows that a read model has it."""
        model = self._model(in_sqlite)
        with closing(self._open()) as shop, shop.projecting(model) as wait:
            shop.tune_for(1)
            return self._latency_ms(lambda order: wait(shop.place(order)))

    def visible_beside_ms(self) -> float:
        """Return the same, while a thread writes events that the projection does not want."""
        is_done = threading.Event()

        def browse() -> None:
            for due_s in itertools.count(time.perf_counter(), 1 / OTHER_EVENTS_PER_S):
                if is_done.wait(due_s - time.perf_counter()):
                    return
                shop.view_page(uuid4())

        model = self._model(in_sqlite=True)
        with closing(self._open()) as shop, shop.projecting(model) as wait, ThreadPoolExecutor(1) as pool:
            browsing = pool.submit(browse)
            try:
                return self._latency_ms(lambda order: wait(shop.place(order)))
            finally:
                is_done.set()
                browsing.result()

    def reaction_ms(self) -> float:
        """Return the median time from the beginning of a command until its reaction is durable."""
        done = queue.SimpleQueue[None]()
        with closing(self._open()) as shop, shop.reacting(False, partial(done.put, None)):
            shop.tune_for(1)
            return self._latency_ms(lambda order: (shop.place(order), done.get(timeout=TIMEOUT_S)))

    def _latency_ms(self, operation: Callable[[UUID], object]) -> float:
        times_s = []
        for order in new_orders(WARM_UP + self._size // 8):
            time.sleep(random.uniform(*PAUSE_S))
            began_s = time.perf_counter()
            operation(order)
            times_s.append(time.perf_counter() - began_s)
        return 1000 * statistics.median(times_s[WARM_UP:])

    def reactions(self, *, one_target: bool) -> float:
        """Return the rate at which one process works off a backlog of orders, from its first reaction on."""
        done = queue.SimpleQueue[float]()
        with closing(self._open()) as shop:
            rate(shop.place, new_orders(self._size))
            with shop.reacting(one_target, lambda: done.put(time.perf_counter())):
                times_s = [done.get(timeout=TIMEOUT_S) for _ in range(self._size)]
        return (self._size - 1) / (max(times_s) - min(times_s))

    def rebuild(self, *, in_sqlite: bool, in_bulk: bool = False) -> float:
        """Return the rate at which a new projection applies the history, and check its result."""
        seconds = self._history.rebuild_s(model := self._model(in_sqlite, in_bulk=in_bulk))
        self._check(model, self._size, self._items)
        return (self._size + self._items) / seconds

    def slow_handler(self) -> float:
        """Return the rate at which a new projection applies events if its handler waits, and check its result."""
        with closing(self._open()) as shop:
            rate(shop.place, orders := new_orders(3 * self._size))
            seconds = shop.rebuild_s(model := ReadModel(None, handler_s=HANDLER_S))
        self._check(model, len(orders), 0)
        return len(orders) / seconds

    def _check(self, model: ReadModel, orders: int, items: int) -> None:
        connection: Any = sqlite3.connect(model.path) if model.path else psycopg.connect(self._postgresql)
        with closing(connection):
            if (found := connection.execute(model.totals).fetchone()) != (orders, items * CENTS):
                raise BenchError(f"a read model has the wrong totals {found}")

    def _model(self, in_sqlite: bool, *, in_bulk: bool = False) -> ReadModel:
        return ReadModel(self._folder / unique_name() if in_sqlite else None, in_bulk)
