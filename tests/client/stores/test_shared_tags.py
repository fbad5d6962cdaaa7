"""Subscriptions whose queries share a tag do not slow each other down."""

import inspect

import pytest

import rewind
from rewind import Match, NewEvent
from rewind.core import subscriptions
from rewind.core.receiving import fanout

MEMORY_PARTITIONS = 1
ORDERS = 40


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


@pytest.mark.asyncio
@pytest.mark.parametrize("common", ["company:1", "tenant:1"])  # before and after the other tag in the alphabet
@pytest.mark.parametrize("connect", [rewind.connect, rewind.connect_async])
async def test_an_event_is_tested_for_few_of_the_queries_that_share_one_of_its_tags(
    memory, monkeypatch, connect, common
):
    def counting(index, events):
        found = match(index, events)
        tested.extend(len(events) for events, _ in found.values())
        return found

    tested, match = [], fanout.Index.match
    monkeypatch.setattr(fanout.Index, "match", counting)
    monkeypatch.setattr(subscriptions, "DEDICATED_FEEDS_MAX", 0)
    tags = [(common, f"order:{number}") for number in range(ORDERS)]
    store = await result_of(connect(memory.url))
    try:
        pages = [await result_of(store.subscribe(query=[Match(tags=each)], after=rewind.NOW)) for each in tags]

        for _ in range(3):  # By the last round, all have caught up with their shared feed.
            tested.clear()
            await result_of(store.append("orders", [NewEvent("Changed", b"{}", tags=each) for each in tags]))
            received = [[event.tags for event in await result_of(page.poll(10, 90))] for page in pages]
    finally:
        await result_of(store.close())

    assert (received, 0 < sum(tested) <= 2 * ORDERS) == ([[each] for each in tags], True)
