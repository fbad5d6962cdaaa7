"""Retention as applications see it, against the real node with short steps."""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from contextlib import closing, nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from waiting import until

import rewind
from rewind import NO_STREAM, EventsDeleted, NewEvent
from rewind.core.reading import reads
from rewind_node.core import retention
from rewind_node.testing import MemoryCluster

CLICK = NewEvent("Clicked", b"{}")
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def memory() -> Iterator[MemoryCluster]:
    with patch.object(retention, "STEP_US", 300_000), MemoryCluster(partitions=2) as cluster:
        yield cluster


class Clicks:
    """A context in which `expire` leaves the newest two events of each partition."""

    def __init__(self, store: rewind.Store, name: str) -> None:
        self.store, self.name = store, name
        names = [f"page-{number}" for number in range(20)]
        self.streams = [next(each for each in names if store.partition_of(each) == number) for number in (1, 2)]

    def append(self, count: int) -> None:
        for stream in self.streams * count:
            self.store.append(stream, CLICK)

    def expire(self) -> None:
        self.store.set_retention(self.name, max_events=2)
        until(lambda: all(len(list(self.store.read(each, after=None))) <= 2 for each in self.streams))


@pytest.fixture
def clicks(memory: MemoryCluster) -> Iterator[Clicks]:
    with rewind.connect(memory.url) as store:
        name = store.create_context(f"clicks-{next(NUMBERS)}").name
        yield Clicks(store.with_context(name), name)


def positions(events: Any) -> list[int]:
    return sorted(event.position for event in events)


@pytest.mark.slow
def test_the_oldest_events_expire_and_a_new_reader_starts_after_them(clicks: Clicks) -> None:
    clicks.append(5)

    clicks.expire()

    for options in ({}, {"ordered": True}, {"ordered": True, "reverse": True}):
        assert positions(clicks.store.read_all(**options)) == [4, 4, 5, 5]
    for ordered in (False, True):
        with clicks.store.subscribe(ordered=ordered) as subscription:
            assert subscription.checkpoint.endswith("/1:3,2:3")
            assert positions(itertools.islice(subscription, 4)) == [4, 4, 5, 5]
    with pytest.raises(EventsDeleted) as raised:
        list(clicks.store.read(clicks.streams[0]))
    assert raised.value.first_version == 4


@pytest.mark.parametrize("ordered", [False, True])
def test_an_overtaken_reader_is_told_where_to_continue(clicks: Clicks, ordered: bool, caplog: Any) -> None:
    store, began = clicks.store, datetime.now(UTC) - timedelta(minutes=1)
    stopped = store.read_all().checkpoint
    clicks.append(5)
    clicks.expire()

    with pytest.raises(EventsDeleted) as reading:
        list(store.read_all(after=stopped, ordered=ordered))
    with pytest.raises(EventsDeleted) as subscribing:
        store.subscribe(after=stopped, ordered=ordered)
    with pytest.raises(EventsDeleted):
        list(store.read_all(after=began, ordered=ordered))
    with store.subscribe(after=began, ordered=ordered) as subscription, pytest.raises(EventsDeleted) as running:
        list(subscription)

    assert reading.value.checkpoint == subscribing.value.checkpoint
    assert rewind.has_reached(running.value.checkpoint, subscription.checkpoint)
    assert positions(store.read_all(after=reading.value.checkpoint)) == [4, 4, 5, 5]
    with caplog.at_level(logging.WARNING, "rewind.client"):
        assert positions(store.read_all(after=stopped, ordered=ordered, skip_expired=True)) == [4, 4, 5, 5]
        with store.subscribe(after=stopped, ordered=ordered, skip_expired=True) as subscription:
            assert positions(itertools.islice(subscription, 4)) == [4, 4, 5, 5]
    assert caplog.text.count("expired before they were read; skipping them") == 4


def test_each_subscription_of_a_shared_feed_decides_for_itself(clicks: Clicks) -> None:
    store = clicks.store
    store._engine.core.subscriptions.dedicated_max = 0
    began = datetime.now(UTC) - timedelta(minutes=1)
    clicks.append(5)
    clicks.expire()

    with store.subscribe(after=rewind.NOW), store.subscribe(after=began) as strict:
        with store.subscribe(after=began, skip_expired=True) as skipping:
            assert positions(itertools.islice(skipping, 4)) == [4, 4, 5, 5]
        with pytest.raises(EventsDeleted):
            list(strict)


@pytest.mark.slow
def test_an_overtaken_group_is_reported_and_stays_stopped_unless_it_skips(clicks: Clicks) -> None:
    store = clicks.store
    store.reset_group("stats", after=None)
    clicks.append(5)
    clicks.expire()

    until(lambda: any(f"stats of context {clicks.name} lags" in line for line in store.status()["attention"]))
    for _ in range(2):
        with (
            pytest.raises(EventsDeleted, match="to go on without them, give skip_expired=True"),
            store.group("stats") as group,
        ):
            list(group)
    with store.group("stats", skip_expired=True) as group:
        assert positions(each.event for each in itertools.islice(group, 4) if each.ack()) == [4, 4, 5, 5]
    assert store.group_status("stats").lag == 0


@pytest.mark.slow
@pytest.mark.parametrize("skip_expired", [False, True])
def test_a_group_whose_backlog_expires_stops_or_skips_it(clicks: Clicks, skip_expired: bool) -> None:
    store = clicks.store
    store.append("{t}stuck", [CLICK] * 1500)
    store.append("{t}other", CLICK)
    with (
        nullcontext() if skip_expired else pytest.raises(EventsDeleted),
        store.group("stats", skip_expired=skip_expired) as group,
    ):
        held = [next(group), next(group)]  # To get the second, the member drops the queue behind the first.
        store.set_retention(clicks.name, max_events=1)
        until(lambda: store.version("{t}stuck") == 0)
        store.set_retention(clicks.name)
        successor = store.append("{t}stuck", CLICK, NO_STREAM)
        for delivery in held:
            delivery.ack()

        assert next(group).event.position == successor.position


def forget(clicks: Clicks, stream: str) -> None:
    clicks.store.set_retention(clicks.name, max_events=1)
    until(lambda: clicks.store.version(stream) == 0)
    clicks.store.set_retention(clicks.name)


def acknowledged_until(group: Any, last: rewind.AppendResult) -> list[int]:
    """Acknowledge deliveries up to an event, and return the positions of those of its stream."""
    seen: list[int] = []
    while last.position not in seen:
        (delivery,) = group.poll(max_events=1, timeout=30)
        delivery.ack()
        seen += [delivery.event.position] if delivery.event.stream == "{t}stuck" else []
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("held_version", [1450, 1500])
def test_a_backlog_that_was_read_to_its_end_does_not_swallow_the_streams_successor(
    clicks: Clicks, held_version: int
) -> None:
    store = clicks.store
    store.append("{t}stuck", [CLICK] * 1500)
    store.append("{t}other", CLICK)
    with store.group("stats") as group:
        held, other = next(group), next(group)  # To get the second, the member makes a backlog of the first's queue.
        other.ack()
        while held.event.version < held_version:
            held.ack()
            held = next(group)
        forget(clicks, "{t}stuck")
        successor = store.append("{t}stuck", CLICK, NO_STREAM)
        assert group.poll(timeout=0.5) == []  # The member receives the successor meanwhile.
        held.ack()

        assert len(acknowledged_until(group, successor)) == 1500 - held_version + 1


@pytest.mark.slow
def test_a_queue_with_a_forgotten_stream_and_its_successor_is_not_made_a_backlog(clicks: Clicks) -> None:
    store = clicks.store
    store.append("{t}stuck", [CLICK] * 2)
    store.append("{t}other", CLICK)
    with store.group("stats") as group:
        held, other = next(group), next(group)
        other.ack()
        forget(clicks, "{t}stuck")
        successor = store.append("{t}stuck", [CLICK] * 1100, NO_STREAM)
        assert group.poll(timeout=0.5) == []  # The member fills its window meanwhile.
        held.nack(retry_after=0.2)

        assert len(acknowledged_until(group, successor)) == 2 + 1100


@pytest.mark.slow
def test_a_partly_read_backlog_does_not_continue_in_the_streams_successor(clicks: Clicks) -> None:
    store = clicks.store
    store.append("{t}stuck", [CLICK] * 1500)
    store.append("{t}other", CLICK)
    with store.group("stats", skip_expired=True) as group:
        first, other = next(group), next(group)
        other.ack()
        first.ack()
        held = next(group)
        forget(clicks, "{t}stuck")
        successor = store.append("{t}stuck", [CLICK] * 1500, NO_STREAM)
        held.ack()

        assert set(acknowledged_until(group, successor)) >= set(range(successor.position - 1499, successor.position))


def test_a_stream_whose_events_have_all_expired_starts_again(clicks: Clicks) -> None:
    store, event = clicks.store, NewEvent("Clicked", b"first", id=uuid4())
    store.append("session", [CLICK, event])
    store.set_retention(clicks.name, max_age=timedelta(milliseconds=1))
    with store.subscribe_stream("session", after=None) as subscription:
        until(lambda: store.version("session") == 0)
        store.set_retention(clicks.name)
        assert (list(store.streams()), list(store.read("session"))) == ([], [])

        assert store.append("session", CLICK, NO_STREAM).version == 1
        assert store.append("session", event, idempotent=True).version == 2

        successors = (each.version for each in subscription if each.position > 2)
        assert list(itertools.islice(successors, 2)) == [1, 2]


def test_a_subscription_to_one_stream_does_not_skip_expired_events_unasked(clicks: Clicks) -> None:
    clicks.append(5)
    clicks.expire()

    with clicks.store.subscribe_stream(clicks.streams[0], 1) as subscription, pytest.raises(EventsDeleted):
        next(subscription)
    for options in ({"after": None}, {"after": 1, "skip_expired": True}):
        with clicks.store.subscribe_stream(clicks.streams[0], **options) as subscription:
            assert next(subscription).version == 4


@pytest.mark.slow
def test_a_hundred_readers_that_start_under_load_get_no_error_when_the_step_ends(monkeypatch: Any) -> None:
    schedules, make_schedule = [], retention._Schedule
    monkeypatch.setattr(retention, "STEP_US", 3_600_000_000)  # The test ends the step, so no reader can be too slow.
    monkeypatch.setattr(
        retention, "_Schedule", lambda *fields: schedules.append(make_schedule(*fields)) or schedules[-1]
    )
    monkeypatch.setattr(reads, "CHUNK_EVENTS_MAX", 2)  # Each reader needs further chunks after the step.

    def own_schedules() -> list[Any]:  # The module's shared cluster has schedules too.
        return [each for each in schedules if each.steps and each.steps[0].position == 180]

    async def start_reading(store: rewind.AsyncStore, number: int) -> tuple[Any, rewind.Event]:
        await store.append("page", CLICK)
        reader = store.read_all() if number % 2 else await store.subscribe()
        return reader, await anext(reader)

    async def finish_reading(reader: Any, first: rewind.Event) -> list[int]:
        return [first.position] + [(await anext(reader)).position for _ in range(19)]

    async def run(url: str) -> list[list[int]]:
        async with await rewind.connect_async(url, timeout=60) as store:
            for _ in range(200):
                await store.append("page", CLICK)
            await store.set_retention("default", max_events=20)
            await asyncio.to_thread(until, own_schedules)
            started = await asyncio.gather(*(start_reading(store, number) for number in range(100)))
            (schedule,) = own_schedules()
            schedule.replace_first(schedule.steps[0]._replace(end_us=0))
            while (await anext(store.read("page", after=None))).position <= 180:
                await store.append("page", CLICK)
            return await asyncio.gather(*itertools.starmap(finish_reading, started))

    with MemoryCluster(partitions=1) as cluster:
        results = asyncio.run(run(cluster.url))

    assert all(each[0] > 180 and each == list(range(each[0], each[0] + 20)) for each in results)


@pytest.mark.parametrize("limits", [{"max_age": 5}, {"max_age": timedelta(0)}, {"max_events": 0}, {"max_events": 1.0}])
def test_invalid_limits_are_refused(clicks: Clicks, limits: dict[str, Any]) -> None:
    with pytest.raises(rewind.InvalidArgument):
        clicks.store.set_retention(clicks.name, **limits)


def test_the_retention_of_a_missing_context_cannot_be_set(clicks: Clicks) -> None:
    with pytest.raises(rewind.ContextNotFound):
        clicks.store.set_retention("nowhere", max_events=1)


@pytest.mark.parametrize("kind", [BlockingShell, AsyncioShell])
def test_a_limit_is_lifted_only_by_none_or_by_a_call_without_limits(
    memory: MemoryCluster, clicks: Clicks, kind: Any
) -> None:
    shell, month = kind(memory.url), timedelta(days=30)

    def limits(**given: Any) -> tuple[object, object]:
        context = shell.call("set_retention", clicks.name, **given)
        return context.max_age, context.max_events

    with closing(shell):
        assert limits(max_age=month) == limits(max_age=month) == (month, None)
        with pytest.raises(rewind.InvalidArgument, match="lift it with max_age=None"):
            limits(max_events=1000)
        assert limits(max_age=month, max_events=1000) == (month, 1000)
        assert limits(max_age=None, max_events=1000) == (None, 1000)
        assert limits() == (None, None)
