"""The shop with the library `eventsourcing` on PostgreSQL, with its fastest documented settings.

Events are msgspec structs, with a mapper and a projector function, which its manual recommends for speed.
`POSTGRES_ENABLE_DB_FUNCTIONS` is on only while one thread executes commands. It takes no table lock, so subscriptions
can miss events of concurrent commands. Reactions cannot use it, because it stores no tracking record.

Its projection runner commits each event by itself, and its `wait` sleeps 100 ms between two polls. No setting changes
either. So the projection here is a loop of our own over the library's subscription, which does what Rewind's does.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from functools import cached_property
from itertools import batched, chain, islice
from typing import Any
from uuid import UUID, uuid4

import psycopg
from eventsourcing.application import AggregateNotFoundError, Application, Repository
from eventsourcing.persistence import InfrastructureFactory, Mapper, StoredEvent
from eventsourcing.projection import ApplicationSubscription, EventSourcedProjection, EventSourcedProjectionRunner
from eventsourcing.utils import Environment, get_topic, resolve_topic
from msgspec import Struct, msgpack

from rewind.app.projections import BATCH_EVENTS
from shops.shop import ADDRESS, CENTS, ITEM, SKU, THREADS, TIMEOUT_S, ReadModel, unique_name

SETTINGS = {
    "AGGREGATE_CACHE_MAXSIZE": "10000",
    "AGGREGATE_CACHE_FASTFORWARD": "no",  # A cached command then reads nothing.
    "DEEPCOPY_FROM_AGGREGATE_CACHE": "no",
    "MAPPER_TOPIC": f"{__name__}:StructMapper",
    "POSTGRES_POOL_SIZE": str(THREADS),
}


class ShopEvent(Struct, frozen=True):
    """The fields that the library needs in each event."""

    originator_id: UUID
    originator_version: int
    timestamp: datetime


class Placed(ShopEvent, frozen=True):
    """An order's first event."""

    customer: UUID
    address: str


class ItemAdded(ShopEvent, frozen=True):
    """A line of an order."""

    line: UUID
    sku: str
    name: str
    cents: int


class Reserved(ShopEvent, frozen=True):
    """The reaction to an order."""

    order: UUID


class Viewed(ShopEvent, frozen=True):
    """An event that no projection wants."""


class Snapshot(ShopEvent, frozen=True):
    """An order's stored state."""

    total: int


class State(Struct, frozen=True):
    """An order, or the target of reactions. The library caches a state that is saved with its event."""

    id: UUID
    version: int
    cents: int


def _fold(state: State | None, events: Iterable[ShopEvent]) -> State | None:
    for event in events:
        cents = state.cents + event.cents if state and isinstance(event, ItemAdded) else 0
        state = State(event.originator_id, event.originator_version, event.total if type(event) is Snapshot else cents)
    return state


class StructMapper(Mapper[UUID]):
    """Stores events as MessagePack."""

    def to_stored_event(self, event: Any) -> StoredEvent:
        """Encode an event."""
        return StoredEvent(event.originator_id, event.originator_version, get_topic(type(event)), msgpack.encode(event))

    def to_domain_event(self, stored: StoredEvent) -> Any:
        """Decode an event."""
        return msgpack.decode(stored.state, type=resolve_topic(stored.topic))


class _View:
    """A read model and its tracking record. It commits the past in batches, and wakes the callers of `wait`."""

    def __init__(self, shop: Application[UUID], recorder: Any, model: ReadModel) -> None:
        self._shop, self._recorder, self._model = shop, recorder, model
        self._committed, self._changed = 0, threading.Condition()
        self._topics = [get_topic(Placed), get_topic(ItemAdded)]
        self.head = shop.recorder.max_notification_id() or 0

    @contextmanager
    def running(self) -> Iterator[None]:
        with ApplicationSubscription(self._shop, topics=self._topics) as subscription:
            (thread := threading.Thread(target=self._follow, args=[subscription])).start()
            try:
                yield
            finally:
                subscription.stop()
                thread.join()

    def _follow(self, subscription: Iterator[Any]) -> None:
        model = self._model
        for first in subscription:
            more = max(0, min(BATCH_EVENTS - 1, self.head - first[1].notification_id))
            batch = list(chain([first], islice(subscription, more)))
            with self._recorder.datastore.transaction(commit=True) as tx:
                self._recorder._insert_tracking(tx, batch[-1][1])
                events = ((str(value.originator_id), value) for value, _ in batch)
                if model.in_bulk:
                    model.apply_many(tx, events)
                else:
                    with tx.connection.pipeline() if more and not model.path else nullcontext():
                        for order, value in events:
                            model.apply(tx, order, value)
            with self._changed:
                self._committed = batch[-1][1].notification_id
                self._changed.notify_all()

    def wait(self, token: int) -> None:
        with self._changed:
            if not self._changed.wait_for(lambda: self._committed >= token, TIMEOUT_S):
                raise TimeoutError("the projection of eventsourcing stands still")


class EventsourcingShop:
    """A shop in new tables. `Shop` describes the methods."""

    def __init__(self, address: Mapping[str, Any]) -> None:
        self._env = SETTINGS | {
            "PERSISTENCE_MODULE": "eventsourcing.postgres",
            "POSTGRES_DBNAME": address["database"],
            "POSTGRES_PASSWORD": "none",
            **{f"POSTGRES_{key.upper()}": str(address[key]) for key in ("host", "port", "user")},
        }
        self._class: Any = type(name := unique_name(), (Application,), {})
        with psycopg.connect("postgresql://{user}@{host}:{port}/{database}".format(**address)) as connection:
            connection.execute(f"CREATE SCHEMA {name}")  # Applications in one schema replace each other's function.
        self._env[f"{name.upper()}_POSTGRES_SCHEMA"] = name
        self._shop, self._lock = self._class(self._env), threading.Lock()
        self._shop.recorder.datastore.pool.wait()
        self._env["POSTGRES_POOL_SIZE"] = "2"  # Workers need no more, and would open them while they are timed.

    def place(self, order: UUID) -> Any:
        """Begin an order."""
        placed = Placed(order, 1, datetime.now(UTC), uuid4(), ADDRESS)
        return self._shop.save(placed, _fold(None, [placed]))[-1].notification.id

    start = place

    def add_item(self, order: UUID) -> None:
        """Add an item."""
        self._shop.save(*self._with_item(order))

    def _with_item(self, order: UUID) -> tuple[ItemAdded, State | None]:
        state = self._shop.repository.get(order, projector_func=_fold)
        added = ItemAdded(order, state.version + 1, datetime.now(UTC), uuid4(), SKU, ITEM, CENTS)
        return added, _fold(state, [added])

    def add_to_busy(self, order: UUID) -> None:
        """Add an item under a lock, which is faster than to repeat after a conflict."""
        with self._lock:
            self.add_item(order)

    def add_to_each(self, orders: Sequence[UUID], saved_together: int) -> None:
        """Add items in a loop."""
        for together in batched(orders, saved_together, strict=False):
            self._shop.save(*chain.from_iterable(map(self._with_item, together)))

    @cached_property
    def _from_snapshots(self) -> Any:
        return Repository(self._shop.events, snapshot_store=self._shop.construct_snapshot_store())

    def close_period(self, order: UUID) -> None:
        """Store a snapshot."""
        state = self._shop.repository.get(order, projector_func=_fold)
        self._from_snapshots.snapshot_store.put([Snapshot(order, state.version, datetime.now(UTC), state.cents)])

    def load_cold(self, order: UUID) -> int:
        """Load an order from its snapshot."""
        return int(self._from_snapshots.get(order, projector_func=_fold).cents)

    def view_page(self, visit: UUID) -> None:
        """Append an event of another topic."""
        self._shop.save(Viewed(visit, 1, datetime.now(UTC)))

    def tune_for(self, threads: int) -> None:
        """Switch `POSTGRES_ENABLE_DB_FUNCTIONS`, and keep the cache and the pool."""
        self._shop.recorder.datastore.enable_db_functions = threads == 1

    def empty_cache(self) -> None:
        """Forget all states."""
        cache = self._shop.repository.cache
        self._shop.repository.cache = type(cache)(cache.maxsize)

    @contextmanager
    def _view(self, model: ReadModel) -> Iterator[_View]:
        own = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(model.path)} if model.path else {}
        factory: Any = InfrastructureFactory.construct(Environment(model.name, self._env | own))
        with closing(factory):
            recorder = factory.tracking_recorder()
            if model.path:  # Rewind's `sqlite` does not sync a commit either. The pool keeps this one connection.
                with recorder.datastore.get_connection(commit=True) as connection:
                    connection.cursor().execute("PRAGMA synchronous = NORMAL")
            with recorder.datastore.transaction(commit=True) as tx:
                tx.execute(model.create)
            yield _View(self._shop, recorder, model)

    @contextmanager
    def projecting(self, model: ReadModel) -> Iterator[Callable[[Any], None]]:
        """Keep a read model."""
        with self._view(model) as view, view.running():
            yield view.wait

    def rebuild_s(self, model: ReadModel) -> float:
        """Build a read model."""
        with self._shop.recorder.datastore.get_connection() as connection:  # Autovacuum comes only once a minute.
            connection.execute(f"ANALYZE {self._shop.name}.{self._shop.recorder.events_table_name}")
        with self._view(model) as view:
            began_s = time.perf_counter()
            with view.running():
                view.wait(view.head)
                return time.perf_counter() - began_s

    def reacting(self, one_target: bool, note: Callable[[], None]) -> Any:
        """Reserve stock."""

        def policy(own: Any, value: Any, processing: Any) -> None:
            target, state = UUID(int=1) if one_target else value.originator_id, None
            if one_target:  # A new target needs no read, because the tracking record prevents a repetition.
                with suppress(AggregateNotFoundError):
                    state = own.repository.get(target, projector_func=_fold)
            reserved = Reserved(target, state.version + 1 if state else 1, datetime.now(UTC), value.originator_id)
            processing.collect_events(reserved, _fold(state, [reserved]))

        def process_event(own: Any, value: Any, tracking: Any) -> None:
            EventSourcedProjection.process_event(own, value, tracking)
            note()

        stock: Any = type(unique_name(), (EventSourcedProjection,), {"policy": policy, "process_event": process_event})
        return EventSourcedProjectionRunner(application_class=self._class, projection_class=stock, env=self._env)

    def close(self) -> None:
        """Close the application."""
        self._shop.close()
