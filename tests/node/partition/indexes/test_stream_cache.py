"""The stream cache: its limit, and the moments at which a node drops what it has cached.

`test_index_under_deletion.py` compares cached reads with a model.
`tests/node/partition/reads/test_stream_reader.py` has corrupt indexes.
"""

import tracemalloc

import pytest
from node_cores.cluster import DEFAULT, events_named

from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.names import STREAM_BYTES_MAX
from rewind_cluster.protocol.client_messages import ChunkRow
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.indexes.stream_cache import CACHED_STREAM_BYTES_MAX, StreamCache
from rewind_node.storage.base.layout import log_table
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

NAMES = ["e1", "e2", "e3", "e4"]


def put(cache, stream, *, partition=1, context=DEFAULT, position=1, size=1000):
    rows = [ChunkRow(version, position + version - 1, 0, bytes(size)) for version in (1, 2, 3)]
    cache.put((partition, context, stream), rows, 3)


def cached(cache):
    return [stream for _, _, stream in cache.streams]


def test_all_partitions_share_one_limit_and_the_least_recently_used_stream_is_evicted():
    cache = StreamCache(bytes_max=12_000)
    for partition, stream in enumerate("abc", 1):
        put(cache, stream, partition=partition)

    cache.get((1, DEFAULT, "a"), 0)
    put(cache, "b", partition=2)
    put(cache, "d", partition=4)

    assert cached(cache) == ["a", "b", "d"]
    for partition in range(1, 5):
        cache.drop_partition(partition)
    assert cache.size == 0


def test_a_large_stream_displaces_no_other():
    cache = StreamCache(bytes_max=CACHED_STREAM_BYTES_MAX)
    put(cache, "small")

    put(cache, "large", size=CACHED_STREAM_BYTES_MAX // 2)

    assert cached(cache) == ["small"]


@pytest.mark.parametrize("size", [1, 3000])
def test_the_limit_holds_for_the_memory_that_the_cache_really_takes(size):
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        cache = StreamCache(bytes_max=200_000)
        for number in range(1000):
            put(cache, str(number).ljust(STREAM_BYTES_MAX), position=1000 + number, size=size)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert cache.bytes_max / 2 < after - before <= cache.bytes_max


def test_a_watermark_drops_only_the_streams_that_it_reaches():
    cache = StreamCache()
    put(cache, "reached", position=5)
    put(cache, "later", position=6)
    put(cache, "other context", context=2)
    put(cache, "other partition", partition=2)

    cache.drop_expired(1, DEFAULT, 5)

    assert cached(cache) == ["later", "other context", "other partition"]


def test_a_compacted_entry_drops_the_streams_of_its_partition():
    cache, store = StreamCache(), NodeStore(MemoryEngine())
    store.create_partition(1)
    put(cache, "own")
    put(cache, "other", partition=2)
    entry = Entry.build(RECORDS, term=1, index=1, previous_digest=NO_DIGEST, body=b"", timestamp=1)

    EventIndex(1, store, 0, cache=cache).apply(entry.as_gap(1, NO_DIGEST, horizon=5))

    assert cached(cache) == ["other"]


@pytest.fixture
def client(cluster):
    client = cluster.client()
    for name in NAMES:
        client.append("cart", events_named(name))
    return client


@pytest.mark.parametrize("new", [["e5"], ["e5", "e6"]], ids=["one", "two"])
def test_a_read_takes_only_the_new_events_from_the_store(cluster, client, new, monkeypatch):
    assert client.read("cart") == NAMES
    for name in new:
        client.append("cart", events_named(name))
    engine = cluster.leader(partition := cluster.partition_of("cart")).engine
    get, tables = engine.get, []
    monkeypatch.setattr(engine, "get", lambda table, *rest: tables.append(table) or get(table, *rest))

    assert client.read("cart") == client.read("cart") == NAMES + new
    assert tables.count(log_table(partition)) == (0 if len(new) == 1 else len(new))  # One comes from the log's cache.


@pytest.mark.parametrize("how", ["removed", "repaired"])
def test_a_replica_that_leaves_service_leaves_nothing_in_the_cache(cluster, client, how):
    leader = cluster.leader(partition := cluster.partition_of("cart"))
    client.read("cart")
    assert cached(leader.state.stream_cache) == ["cart"]

    if how == "removed":
        leader.core.replicas.withdraw(partition)
    else:
        leader.state.replicas[partition].quarantine("a test says so")

    assert cached(leader.state.stream_cache) == []
