"""An ordered projection waits for a partition without a leader, and names it."""

import asyncio

import pytest
from app_examples.domain import CODEC, WAIT_S, append
from waiting import until

import rewind
from rewind.app import AsyncProjection, Memory, Projection

pytestmark = pytest.mark.processes


def test_a_partition_without_a_leader_is_named_and_holds_up_only_ordered_projections(make_cluster):
    async def wait_elsewhere():
        async with rewind.connect_async(cluster.url) as own:
            await AsyncProjection(own, "ordered", CODEC, model, lambda *_: None).wait_for(token, timeout=0.1)

    cluster, model = make_cluster(nodes=2, partitions=2), Memory(list)
    cluster._flags = lambda node, usual=cluster._flags: [*usual(node), "--replication-factor", "1"]
    cluster.serve()
    [controller] = [row["leader"] for row in cluster.status()["partitions"] if row["partition"] == 0]
    [lost] = [each for each, leader in cluster.leaders().items() if leader != controller]
    node, named = cluster.leader(lost), f"partition {lost}"
    with (
        rewind.connect(cluster.url, timeout=WAIT_S) as store,
        Projection(store, "ordered", CODEC, model, lambda *_: None) as view,
        Projection(store, "unordered", CODEC, Memory(list), lambda *_: None, ordered=False) as unordered,
    ):
        stream = next(f"s-{n}" for n in range(20) if store.partition_of(f"s-{n}") != lost)
        for each in view, unordered:
            each.wait_for(append(store, stream, 1).token, timeout=WAIT_S)
        cluster.kill(node)
        token = append(store, stream, 2).token

        unordered.wait_for(token, timeout=WAIT_S)
        assert named in str(until(lambda: view.error))
        for call in lambda: view.wait_for(token, timeout=0.1), lambda: asyncio.run(wait_elsewhere()):
            with pytest.raises(rewind.DeadlineExceeded, match=f"no leader answers for partitions? .*{lost}"):
                call()
        with pytest.raises(rewind.DeadlineExceeded, match=named):
            view.lag(timeout=2)

        cluster.start_node(node)
        view.wait_for(token, timeout=WAIT_S)
        until(lambda: view.error is None)
