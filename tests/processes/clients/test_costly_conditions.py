"""Real nodes under a flood of conditions at the query limits."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from real_nodes.cluster import WAIT_MAX_S

import rewind
from rewind import Condition, Match, NewEvent

pytestmark = pytest.mark.processes

EVEN, ODD = ([f"tag:{number}" for number in range(first, 64, 2)] for first in (0, 1))
# Every event has one tag of each match, and none has both. So a check must look at all events.
COSTLY = Condition([Match(tags=pair) for pair in zip(EVEN, ODD, strict=True)], prefix="{k}")
CONNECTIONS = 4
APPENDS_EACH = 8


def terms(cluster):
    return [row["term"] for row in cluster.status()["partitions"]]


@pytest.mark.asyncio
async def test_a_flood_causes_no_election_and_lets_other_conditions_pass(make_cluster):
    cluster = make_cluster(partitions=1).serve()
    async with AsyncExitStack() as stack:
        store, *flooders = [
            await stack.enter_async_context(rewind.connect_async(cluster.url, timeout=WAIT_MAX_S))
            for _ in range(1 + CONNECTIONS)
        ]
        for _ in range(20):
            await store.append("{k}old", [NewEvent("T", b"", tags=tags) for tags in (EVEN, ODD) * 100])
        before = terms(cluster)

        flood = asyncio.gather(
            *(each.append("{k}flood", NewEvent("T", b""), condition=COSTLY) for each in flooders * APPENDS_EACH)
        )
        for name in "abc":
            unique = Condition(Match(tags=[name]), prefix="{k}")
            await store.append("{k}names", NewEvent("T", b"", tags=[name]), condition=unique)
        assert not flood.done()

        assert sorted(result.version for result in await flood) == list(range(1, CONNECTIONS * APPENDS_EACH + 1))
    assert terms(cluster) == before
