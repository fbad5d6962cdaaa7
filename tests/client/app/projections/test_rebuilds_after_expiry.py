"""A rebuild does not destroy the only copy of expired events unless it is told to."""

import asyncio
from itertools import count
from unittest.mock import patch

import pytest
from app_examples.domain import CODEC, LOG, append, logged, record
from waiting import until

import rewind
from rewind import EventsDeleted
from rewind.app import AsyncProjection, Memory, Projection, Tombstone, sqlite
from rewind_node.core import retention
from rewind_node.testing import MemoryCluster

LEFT = [("s", 4), ("s", 5)]


@pytest.fixture(scope="module")
def memory():
    with patch.object(retention, "STEP_US", 100_000), MemoryCluster(partitions=2) as cluster:
        yield cluster


@pytest.fixture
def database(store, url, tmp_path):
    """Return a read model of five events, of which three have expired."""
    database = sqlite(tmp_path / "view.db", LOG)
    for n in range(5):
        append(store, "s", n)
    Projection(store, "log", CODEC, database, record).catch_up()
    store.set_retention(url.rpartition("/")[2], max_events=2)
    until(lambda: next(store.read("s", after=None)).version == 4)
    return database


def clear(tx):
    tx.execute("DELETE FROM log")


@pytest.mark.parametrize("options", [{}, {"skip_expired": True}, {"prefix": "s"}])
def test_a_rebuild_that_would_lose_rows_needs_skip_expired(store, url, database, options):
    async def rebuild(**choice):
        async with rewind.connect_async(url) as own:
            await AsyncProjection(own, "log", CODEC, database, record, **options).rebuild(clear, **choice)

    view = Projection(store, "log", CODEC, database, record, **options)
    for call in lambda: view.rebuild(clear), lambda: asyncio.run(rebuild()):
        with pytest.raises(EventsDeleted, match="skip_expired=True"):
            call()
    assert len(logged(database)) == 5

    asyncio.run(rebuild(skip_expired=True))
    view.catch_up()

    assert logged(database) == LEFT


@pytest.mark.parametrize(
    "loss",
    [
        "DROP TABLE rewind_checkpoints",
        "DELETE FROM rewind_checkpoints",
        "UPDATE rewind_checkpoints SET applying = 1",
        "UPDATE rewind_checkpoints SET checkpoint = iif(checkpoint LIKE '0%', '1', '0') || substr(checkpoint, 2)",
    ],
)
def test_a_read_model_without_a_valid_checkpoint_is_rebuilt_from_what_is_left(store, database, loss):
    with database() as tx:
        tx.execute(loss)
    view = Projection(store, "log", CODEC, database, record)

    view.rebuild(clear)
    view.catch_up()

    assert logged(database) == LEFT


@pytest.mark.usefixtures("database")
def test_a_model_in_memory_has_nothing_to_lose(store):
    view = Projection(store, "log", CODEC, seen := Memory(list), lambda model, _, event: model.append(event.version))
    view.catch_up()

    view.rebuild()
    view.catch_up()

    with seen() as versions:
        assert versions == [4, 5]


@pytest.mark.parametrize("calls", [["delete"], ["erase"], ["erase", "erase"], ["delete", "erase"]], ids=" ".join)
def test_the_tombstone_of_a_stream_that_has_expired_covers_its_rows(store, memory, url, calls):
    def keep(rows, value, event):
        if isinstance(value, Tombstone):
            rows[:] = [version for version in rows if not value.covers(version)]
        else:
            rows.append(event.version)

    versions = []
    view = Projection(store, "versions", CODEC, Memory(lambda: versions), keep, prefix="s")
    for n in range(3):
        append(store, "s", n)
    other = next(name for name in map(str, count()) if store.partition_of(name) == store.partition_of("s"))
    append(store, other, 0)
    view.catch_up()
    store.set_retention(url.rpartition("/")[2], max_events=1)
    memory.expire()
    store.set_retention(url.rpartition("/")[2])
    assert (store.version("s"), versions) == (0, [1, 2, 3])

    for call in calls:
        store.delete_stream("s") if call == "delete" else store.erase("s", rewind.ALL)
    view.catch_up()

    assert versions == []
