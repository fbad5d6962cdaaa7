"""A test of an asyncio application, for pytest with pytest-asyncio. It writes `clicks.db` into the current folder."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from sqlite3 import Connection

import pytest
import pytest_asyncio

import rewind
from rewind.app import AsyncCommands, AsyncProjection, Codec, settle_async, sqlite
from rewind_node.testing import MemoryCluster


@dataclass
class Clicked:
    """Somebody has opened a page."""


View = AsyncProjection[Connection, Clicked]
codec = Codec(Clicked)
database = sqlite("clicks.db", "CREATE TABLE IF NOT EXISTS clicks (page)")


def count(clicks: int, _: Clicked) -> int:
    """Return a page's number of clicks."""
    return clicks + 1


def record(tx: Connection, _: object, event: rewind.Event) -> None:
    """Keep a row for each click."""
    tx.execute("INSERT INTO clicks VALUES (?)", (event.stream,))


@pytest_asyncio.fixture
async def store() -> AsyncIterator[rewind.AsyncStore]:
    """Connect on the test's event loop, because an asyncio store belongs to the loop that connects it."""
    with MemoryCluster(partitions=6) as cluster:
        async with rewind.connect_async(cluster.url) as store:
            yield store


@pytest_asyncio.fixture
async def view(store: rewind.AsyncStore) -> View:
    """Return a rebuilt projection.

    The database outlives each test's cluster, as a PostgreSQL server would, and a projection refuses the checkpoint of
    another cluster.
    """
    view = AsyncProjection(store, "clicks", codec, database, record)
    await view.rebuild(lambda tx: tx.execute("DELETE FROM clicks"))
    return view


@pytest.mark.asyncio
@pytest.mark.parametrize("page", ["home", "cart"])
async def test_a_click_is_recorded(store: rewind.AsyncStore, view: View, page: str) -> None:
    """Each case sees only its own click."""
    await AsyncCommands(store, codec, int, count).execute(page, lambda _: [Clicked()])

    await settle_async(view)

    with database() as tx:
        assert tx.execute("SELECT page FROM clicks").fetchall() == [(page,)]
