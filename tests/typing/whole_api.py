"""A user's program that calls the whole public API. mypy and pyright check it; it is never run.

`assert_type` states each call's result type. A `type: ignore` marks a misuse that must be reported. Both checkers flag
an unnecessary one, so a signature that has become too wide is found as well.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from typing import Any, assert_type
from uuid import UUID, uuid4

from opentelemetry.trace import Span

import rewind
from rewind import (
    ANY,
    NO_STREAM,
    NOW,
    AppendResult,
    AsyncContextReader,
    AsyncDelivery,
    AsyncEventReader,
    AsyncGroup,
    AsyncStore,
    AsyncSubscription,
    Context,
    ContextReader,
    Delivery,
    Event,
    EventReader,
    Group,
    GroupMember,
    GroupPartition,
    GroupStatus,
    NewEvent,
    OutcomeUnknown,
    ParkedEvent,
    Status,
    Store,
    Subscription,
    connect,
    connect_async,
    has_reached,
)
from rewind.otel import Tracing

URL = "rewind://127.0.0.1:7070/orders?timeout=10"


def make_events() -> list[NewEvent]:
    return [
        NewEvent("OrderPlaced", b"{}"),
        NewEvent("OrderPlaced", b"{}", id=uuid4(), metadata={"user": "7", "tags": ["a", 1, None]}),
        NewEvent(type="OrderPlaced", data=b"{}", id=None, metadata=None),
    ]


def look_at(event: Event) -> None:
    assert_type(event.stream, str)
    assert_type(event.version, int)
    assert_type(event.type, str)
    assert_type(event.data, bytes)
    assert_type(event.id, UUID)
    assert_type(event.metadata, dict[str, Any])
    assert_type(event.timestamp, int)
    assert_type(event.time, datetime)
    assert_type(event.position, int)
    assert_type(event.partition, int)


def look_at_result(result: AppendResult) -> None:
    assert_type(result.version, int)
    assert_type(result.position, int)
    assert_type(result.partition, int)
    assert_type(result.timestamp, int)
    assert_type(result.time, datetime)
    assert_type(result.token, str)
    assert_type(result.origin.cluster_id, str)


def look_at_context(context: Context) -> None:
    assert_type(context.name, str)
    assert_type(context.number, int)
    assert_type(context.partition, int | None)
    assert_type(context.ordered, bool)


def appending() -> None:
    with connect(["127.0.0.1:7070", "[::1]:7170"], context="orders", timeout=5) as store:
        assert_type(store, Store)
        result = store.append("order-1", make_events(), NO_STREAM, timeout=1.5)
        assert_type(result, AppendResult)
        assert_type(store.append("order-1", NewEvent("OrderPaid", b""), expected=result.version), AppendResult)
        assert_type(store.append("order-1", NewEvent("OrderPaid", b"", uuid4()), idempotent=True), AppendResult)
        assert_type(store.submit("order-1", NewEvent("OrderPaid", b""), ANY), Future[AppendResult])
        parts = [("{a}1", make_events(), 0), ("{a}2", make_events(), ANY)]
        assert_type(store.append_many(parts, timeout=1), list[AppendResult])
        store.append_many([], marks={"orders": 17})
        assert_type(store.mark("orders", timeout=1), int)
        assert_type(store.marks(timeout=1), dict[str, int])
        assert_type(store.append_many((name, NewEvent("T", b""), ANY) for name in ("{a}1", "{a}2")), list[AppendResult])

        store.append("order-1", "OrderPaid")  # type: ignore[arg-type]
        store.append("order-1", NewEvent("OrderPaid", "text"))  # type: ignore[arg-type]
        store.append("order-1", NewEvent("OrderPaid", b""), expected=None)  # type: ignore[arg-type]
        store.append_many([("order-1", NewEvent("OrderPaid", b""))])  # type: ignore[list-item]

        try:
            store.append("order-1", NewEvent("OrderPaid", b""))
        except OutcomeUnknown as error:
            assert_type(error.parts, list[tuple[str, list[NewEvent], int]])
            store.append_many(error.parts)
    store.close(timeout=1)


def reading(store: Store) -> None:
    events = store.read("order-1", after=3, limit=10, reverse=True, consistency="any", at_least="token", timeout=1)
    assert_type(events, EventReader)
    assert_type(events.token, str)
    for event in events:
        assert_type(event, Event)
    scan = store.read_all(
        after=None,
        limit=1,
        types=["OrderPlaced"],
        prefix="order-",
        reverse=False,
        consistency="linearizable",
        at_least=None,
        timeout=None,
    )
    assert_type(scan, ContextReader)
    assert_type(next(scan), Event)
    assert_type(scan.checkpoint, str)
    assert_type(store.version("order-1", consistency="any", at_least="token", timeout=1), int)
    assert_type(store.streams("order-", timeout=1), Iterator[str])
    assert_type(store.partition_of("order-1"), int)

    store.read("order-1", consistency="eventual")  # type: ignore[arg-type]


def subscribing(store: Store) -> None:
    with store.subscribe(after=NOW, types={"OrderPlaced"}, prefix="order-", timeout=1) as subscription:
        assert_type(subscription, Subscription)
        for event in subscription:
            assert_type(event, Event)
            assert_type(subscription.checkpoint, str)
            assert_type(subscription.caught_up, bool)
    subscription.close()
    assert_type(subscription.poll(max_events=10, timeout=0.5), list[Event])
    assert_type(has_reached(subscription.checkpoint, "token"), bool)
    has_reached(None, None)
    assert_type(store.subscribe_stream("order-1", after=3, from_leaders=True, timeout=1), Subscription)
    store.subscribe_stream("order-1", NOW)
    store.subscribe_stream("order-1", after="checkpoint")
    store.subscribe_stream("order-1", after=1.5)  # type: ignore[arg-type]
    store.subscribe(after="checkpoint")
    store.subscribe(after=None, ordered=True)
    assert_type(store.read_all(ordered=True, reverse=True, until=datetime.now(UTC)), ContextReader)
    store.read_all(until=next(store.read("order-1")).timestamp)
    store.read_all(until="2025-03-01")  # type: ignore[arg-type]
    store.subscribe(after=7.5)  # type: ignore[arg-type]


def sharing(store: Store) -> None:
    with store.group("mailer", max_attempts=3, after=NOW, types={"OrderPlaced"}, prefix="order-", timeout=1) as group:
        assert_type(group, Group)
        assert_type(group.name, str)
        assert_type(group.partitions, tuple[int, ...])
        for delivery in group:
            assert_type(delivery, Delivery)
            assert_type(delivery.event, Event)
            assert_type(delivery.attempt, int)
            assert_type(delivery.ack(), bool)
            assert_type(delivery.nack(retry_after=1.0), bool)
            assert_type(delivery.park("why"), bool)
            delivery.park()  # type: ignore[call-arg]
    group.close(timeout=1)
    store.group(7)  # type: ignore[arg-type]
    assert_type(group.poll(max_events=10, timeout=0), list[Delivery])
    next(group).park(ValueError())


def administering_groups(store: Store) -> None:
    assert_type(store.groups(timeout=1), list[GroupStatus])
    status = store.group_status("mailer", timeout=1)
    assert_type(
        (status.name, status.lag, status.waiting, status.parked, status.replaying), tuple[str, int, int, int, int]
    )
    partition, member = status.partitions[1], status.members[0]
    assert_type((partition, member), tuple[GroupPartition, GroupMember])
    assert_type((partition.owner, partition.epoch, partition.head), tuple[str | None, int, int])
    assert_type((partition.attempts, partition.retry_in), tuple[int | None, float])
    assert_type((member.label, member.wanted), tuple[str, str])
    assert_type(member.holds + member.assigned, tuple[int, ...])
    parked = store.parked("mailer", limit=10, timeout=1)
    assert_type(store.parked("mailer", after=parked[-1]), list[ParkedEvent])
    assert_type((parked[0].event, parked[0].reason, parked[0].attempts), tuple[Event, str, int])
    assert_type(store.replay_parked("mailer", parked, timeout=1), int)
    assert_type(store.discard_parked("mailer", [(1, 17), parked[0].event], timeout=1), int)
    assert_type(store.reset_group("mailer", after=NOW, timeout=1), bool)
    store.delete_group("mailer", timeout=1)


def deleting(store: Store) -> None:
    assert_type(store.delete_stream("cart-7", expected=3, force=True, timeout=1), AppendResult | None)
    assert_type(store.truncate_stream("account-7", before=101), AppendResult | None)
    assert_type(store.erase_fields("person-7", [1], ["name"]).matched, dict[str, int])
    assert_type(store.erase_fields("person-7", [1], ["name"]).tombstone, AppendResult | None)
    assert_type(store.erase("person-7", versions=[1, 3], expected=ANY), AppendResult | None)
    assert_type([event.is_tombstone for event in store.read("person-7", reverse=True, before=9)], list[bool])
    assert_type([event.erased for event in store.read("person-7", after=None)], list[bool])
    deletions = store.deletions()
    assert_type((deletions.gone_before, deletions.as_of), tuple[datetime, datetime])
    assert_type(deletions.waiting, tuple[rewind.WaitingPartition, ...])
    for waiting in deletions.waiting:
        assert_type((waiting.since, waiting.stage, waiting.nodes), tuple[datetime, str, tuple[str, ...]])
    clicks = store.set_retention("clicks", max_age=timedelta(days=30), max_events=None)
    assert_type((clicks.max_age, clicks.max_events), tuple[timedelta | None, int | None])
    store.erase("person-7", versions="all")  # type: ignore[arg-type]
    try:
        store.delete_stream("cart-7")
        list(store.read_all(skip_expired=False))
    except rewind.GroupBehind as error:
        assert_type(error.groups, tuple[str, ...])
    except rewind.EventsDeleted as error:
        assert_type((error.first_version, error.checkpoint), tuple[int | None, str | None])


def the_cluster(store: Store) -> None:
    assert_type(store.create_context("ledger", ordered=True, timeout=1), Context)
    assert_type(store.with_context("ledger", timeout=1), Store)
    store.delete_context("ledger", timeout=1)
    assert_type(store.contexts(timeout=1), list[Context])
    assert_type(store.status(timeout=1), Status)
    assert_type(store.status()["nodes"][0]["room"], int | None)


async def appending_async() -> None:
    async with connect_async(URL) as store:
        assert_type(store, AsyncStore)
        assert_type(await store.append("order-1", make_events(), NO_STREAM, timeout=1.5), AppendResult)
        assert_type(await store.append("order-1", NewEvent("OrderPaid", b"", uuid4()), idempotent=True), AppendResult)
        future = await store.submit("order-1", NewEvent("OrderPaid", b""), ANY)
        assert_type(future, asyncio.Future[AppendResult])
        assert_type(await future, AppendResult)
        parts = [("{a}1", make_events(), 0), ("{a}2", make_events(), ANY)]
        assert_type(await store.append_many(parts, timeout=1), list[AppendResult])
        await store.append_many([], marks={"orders": 17})
        assert_type(await store.mark("orders", timeout=1), int)
        assert_type(await store.marks(timeout=1), dict[str, int])

        await store.append("order-1", "OrderPaid")  # type: ignore[arg-type]
    await store.close(timeout=1)
    assert_type(await connect_async([URL], context="orders", timeout=5), AsyncStore)


async def reading_async(store: AsyncStore) -> None:
    events = store.read("order-1", after=3, limit=10, reverse=True, consistency="any", at_least="token", timeout=1)
    assert_type(events, AsyncEventReader)
    assert_type(events.token, str)
    async for event in events:
        assert_type(event, Event)
    scan = store.read_all(after=None, types=("OrderPlaced",), prefix="order-", reverse=False, consistency="any")
    assert_type(scan, AsyncContextReader)
    assert_type(await anext(scan), Event)
    assert_type(scan.checkpoint, str)
    assert_type(await store.version("order-1", consistency="any", at_least="token", timeout=1), int)
    assert_type(store.streams(prefix="order-", timeout=1), AsyncIterator[str])
    assert_type(store.partition_of("order-1"), int)


async def subscribing_async(store: AsyncStore) -> None:
    async with store.subscribe(after=NOW, types=["OrderPlaced"], prefix="order-", timeout=1) as subscription:
        assert_type(subscription, AsyncSubscription)
        async for event in subscription:
            assert_type(event, Event)
            assert_type(subscription.checkpoint, str)
            assert_type(subscription.caught_up, bool)
    await subscription.close()
    assert_type(await store.subscribe(after="checkpoint", ordered=True), AsyncSubscription)
    assert_type(store.read_all(ordered=True, until=datetime.now(UTC)), AsyncContextReader)
    assert_type(await store.subscribe_stream("order-1", after=3), AsyncSubscription)
    assert_type(await subscription.poll(max_events=10, timeout=0.5), list[Event])


async def sharing_async(store: AsyncStore) -> None:
    async with store.group("mailer", max_attempts=3, after="checkpoint", types=["OrderPlaced"], timeout=1) as group:
        assert_type(group, AsyncGroup)
        assert_type(group.name, str)
        assert_type(group.partitions, tuple[int, ...])
        async for delivery in group:
            assert_type(delivery, AsyncDelivery)
            assert_type(delivery.event, Event)
            assert_type(delivery.attempt, int)
            assert_type(await delivery.ack(), bool)
            assert_type(await delivery.nack(2), bool)
            if not delivery.park("why"):
                return
    await group.close(timeout=1)
    assert_type(await store.group("mailer", ack_interval=1), AsyncGroup)
    assert_type(await group.poll(max_events=10, timeout=0), list[AsyncDelivery])


async def administering_groups_async(store: AsyncStore) -> None:
    assert_type(await store.groups(timeout=1), list[GroupStatus])
    status = await store.group_status("mailer", timeout=1)
    assert_type(
        (status.name, status.lag, status.waiting, status.parked, status.replaying), tuple[str, int, int, int, int]
    )
    parked = await store.parked("mailer", limit=10, timeout=1)
    assert_type(await store.parked("mailer", after=parked[-1]), list[ParkedEvent])
    assert_type((parked[0].event, parked[0].reason, parked[0].attempts), tuple[Event, str, int])
    assert_type(await store.replay_parked("mailer", parked, timeout=1), int)
    assert_type(await store.discard_parked("mailer", [(1, 17), parked[0].event], timeout=1), int)
    assert_type(await store.reset_group("mailer", after=NOW, timeout=1), bool)
    await store.delete_group("mailer", timeout=1)


async def deleting_async(store: AsyncStore) -> None:
    assert_type(await store.delete_stream("cart-7", force=True), AppendResult | None)
    assert_type(await store.truncate_stream("account-7", before=101), AppendResult | None)
    assert_type(await store.erase_fields("person-7", rewind.ALL, ["name"]), rewind.ErasedFields)
    assert_type(await store.erase("person-7", rewind.ALL), AppendResult | None)
    assert_type(await store.deletions(), rewind.Deletions)
    assert_type(await store.set_retention("clicks", max_events=1000), Context)


async def the_cluster_async(store: AsyncStore) -> None:
    assert_type(await store.create_context("ledger", ordered=True, timeout=1), Context)
    assert_type(await store.with_context("ledger", timeout=1), AsyncStore)
    async with store.with_context("ledger") as ledger:
        assert_type(ledger, AsyncStore)
    await store.delete_context("ledger", timeout=1)
    assert_type(await store.contexts(timeout=1), list[Context])
    assert_type(await store.status(timeout=1), Status)


async def tracing(event: Event) -> None:
    traced = Tracing()
    with connect(URL, tracing=traced) as store, traced.processing(event) as span:
        assert_type(store, Store)
        assert_type(span, Span)
    async with connect_async(URL, tracing=traced) as async_store:
        assert_type(async_store, AsyncStore)
    connect(URL, tracing=True)  # type: ignore[arg-type]


def failing(store: Store) -> str:
    try:
        store.append("order-1", make_events())
    except rewind.StaleCheckpoint as error:
        assert_type(error.checkpoint, str)
    except rewind.StaleMark as error:
        assert_type((error.name, error.value, error.actual), tuple[str, int, int])
    except rewind.WrongExpectedVersion as error:
        assert_type(error.stream, str)
        assert_type(error.expected, int)
        assert_type(error.actual, int)
        assert_type(error.duplicate_id, UUID | None)
    except rewind.DuplicateEventId as error:
        assert_type((error.stream, error.id, error.version), tuple[str, UUID, int])
    except (rewind.Overloaded, rewind.StorageFull) as error:
        assert_type((error.context, error.limit), tuple[str | None, str | None])
    except (rewind.Unavailable, rewind.DeadlineExceeded) as error:
        assert_type(error.retriable, bool)
    except (rewind.OutcomeUnknown, rewind.CrossPartition, rewind.InvalidArgument, rewind.TooLarge) as error:
        return str(error)
    except (
        rewind.ContextNotFound,
        rewind.AccessDenied,
        rewind.EventsLost,
        rewind.ProtocolError,
        rewind.Closed,
    ) as error:
        return str(error)
    except rewind.RewindError as error:
        return str(error)
    return ""


def with_tags(store: rewind.Store) -> None:
    match = rewind.Match(types=["Joined"], tags=["course:7"])
    assert_type((match.types, match.tags), tuple[tuple[str, ...], tuple[str, ...]])
    history = store.read_all(query=[match])
    assert_type([event.tags for event in history], list[tuple[str, ...]])
    condition = assert_type(history.condition, rewind.Condition)
    assert_type((condition.query, condition.prefix), tuple[tuple[rewind.Match, ...], str])
    assert_type(condition.after, str | int | None)
    try:
        store.append("student-3", rewind.NewEvent("Joined", b"{}", tags=["course:7"]), condition=condition)
    except rewind.ConditionFailed as error:
        assert_type(error.position, int)


class Repository:
    """A wrapper that passes its arguments on, and so must name their types."""

    def __init__(self, store: rewind.Store) -> None:
        self._store = store

    def write(self, events: rewind.EventsArgument, part: rewind.PartArgument, versions: list[int] | rewind.All) -> None:
        self._store.append("a", events)
        self._store.append_many([part])
        self._store.erase("a", versions)

    def read(self, query: rewind.Query, after: rewind.After, consistency: rewind.Consistency) -> ContextReader:
        return self._store.read_all(query=query, after=after, consistency=consistency)

    def restart(self, after: rewind.After | rewind.Now, events: rewind.Chosen) -> None:
        self._store.reset_group("g", after)
        self._store.replay_parked("g", events)


def traced(tracing: rewind.Tracing, delivery: AsyncDelivery) -> rewind.Connecting:
    assert_type(tracing.begin("default", ["a"], ["T"]), rewind.Trace).end(None)
    assert_type(delivery.ack(), rewind.Verdict)
    assert_type(rewind.__version__, str)
    return rewind.connect_async("127.0.0.1:7070", tracing=tracing)
