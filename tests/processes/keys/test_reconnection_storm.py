"""All nodes restart under many clients with a key: overload must never be taken for a wrong key."""

import asyncio
import logging
from contextlib import AsyncExitStack

import pytest
from long_runs import IS_LONG
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster

import rewind
from rewind_cluster.util.open_files import raise_open_files_limit

pytestmark = pytest.mark.processes

CLIENTS = 200 if IS_LONG else 80
DESCRIPTORS = 40 * CLIENTS


async def append_and_read_twice(store, stream, has_read, is_down):
    """Follow a stream from before a restart until after it. The second append is sent while no node runs."""
    async with store.subscribe(prefix=stream) as events:
        await store.append(stream, rewind.NewEvent("Before", b""))
        types = [(await anext(events)).type]
        await has_read.wait()
        await is_down.wait()
        await store.append(stream, rewind.NewEvent("After", b""))
        return [*types, (await anext(events)).type]


async def storm(cluster, credentials):
    has_read, is_down = asyncio.Barrier(CLIENTS + 1), asyncio.Event()
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        tasks = []
        for number in range(CLIENTS):
            connecting = rewind.connect_async(cluster.url, credentials=credentials, timeout=2 * WAIT_MAX_S)
            store = await stack.enter_async_context(connecting)
            tasks.append(group.create_task(append_and_read_twice(store, f"order-{number:03}", has_read, is_down)))
        await has_read.wait()
        cluster.kill_all()
        is_down.set()
        await cluster.restart(cluster.nodes)
    return [task.result() for task in tasks]


def test_many_clients_go_on_after_a_restart_of_all_nodes_and_none_doubts_its_key(tmp_path, caplog):
    raise_open_files_limit(DESCRIPTORS)
    caplog.set_level(logging.INFO, "rewind")
    with KeyedCluster(tmp_path) as cluster:
        cluster.serve().wait_secure()
        credentials = cluster.user("shop", "--read", "default", "--append", "default")
        cluster.wait_map_known()

        assert asyncio.run(storm(cluster, credentials)) == [["Before", "After"]] * CLIENTS

    assert not [message for message in caplog.messages if " key" in message]
