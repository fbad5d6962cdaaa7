"""`MemoryCluster` as an application's tests use it: with the real client, and each failure that it offers."""

import asyncio
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import psutil
import pytest
from manual import block

import rewind
from rewind import ANY, NO_STREAM, NewEvent
from rewind_cluster import feature_levels
from rewind_node.testing import MemoryCluster

SHORT_S = 0.5  # the timeout of a call that is to fail
PLACED = NewEvent("OrderPlaced", b"{}")
MEMORY_PARTITIONS = 1


@pytest.fixture
def store(fresh_memory: MemoryCluster) -> Iterator[rewind.Store]:
    with rewind.connect(fresh_memory.url) as store:
        store.append("order-0", PLACED)
        yield store


def test_the_fixture_of_the_manual_gives_each_test_an_empty_store() -> None:
    source = block("testing-fixture")
    names = {}
    exec(source.replace("@pytest.fixture", ""), names)  # noqa: S102 - our own text

    versions = [store.append("order-1", PLACED).version for _ in range(2) for store in names["store"]()]

    assert versions == [1, 1]


def test_it_is_ready_before_its_thread_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryCluster, "_run", lambda self: self._transport.close())

    with MemoryCluster() as memory:
        assert (memory._node.leads, memory._node.state.map.level) == (17, feature_levels.PROGRAM)


def test_it_has_subscriptions_groups_and_contexts(store: rewind.Store) -> None:
    with store.subscribe(after=rewind.NOW) as subscription, store.group("mailer") as group:
        store.append("order-1", PLACED)

        assert next(subscription).stream == "order-1"
        assert next(group).ack()
    assert store.create_context("ledger", ordered=True).ordered
    assert store.status()["attention"] == []


def test_two_clusters_know_nothing_of_each_other(store: rewind.Store) -> None:
    async def version(url: str) -> int:
        async with rewind.connect_async(url) as other:
            return await other.version("order-0")

    with MemoryCluster() as other:
        assert (store.version("order-0"), asyncio.run(version(other.url))) == (1, 0)


@pytest.mark.slow
def test_a_store_whose_cluster_was_replaced_is_told_to_connect_again() -> None:
    with MemoryCluster(partitions=1) as first:
        store = rewind.connect(first.url)
    with MemoryCluster(partitions=1, port=int(first.url.rpartition(":")[2])), store:
        text = ""
        while "belongs to cluster" not in text:
            with pytest.raises(rewind.DeadlineExceeded) as failure:
                store.version("order-1", timeout=SHORT_S)
            text = str(failure.value)

        assert ("connect again" in text, "--advertise" in text) == (True, False)
        with rewind.connect(first.url) as again:
            assert again.append("order-1", PLACED).version == 1


def test_it_leaves_no_thread_no_socket_and_no_output(capfd: pytest.CaptureFixture[str]) -> None:
    threads, sockets = set(threading.enumerate()), set(psutil.Process().net_connections())

    with MemoryCluster() as memory, memory.storage_full():
        memory.close()

    assert set(threading.enumerate()) <= threads
    assert {each.laddr for each in psutil.Process().net_connections()} <= {each.laddr for each in sockets}
    assert tuple(capfd.readouterr()) == ("", "")


@pytest.mark.slow
def test_while_it_is_unavailable_nothing_is_written_or_read(fresh_memory: MemoryCluster, store: rewind.Store) -> None:
    with fresh_memory.unavailable():
        with pytest.raises(rewind.Unavailable):
            store.append("order-1", PLACED, timeout=SHORT_S)
        with pytest.raises(rewind.DeadlineExceeded):
            store.version("order-1", timeout=SHORT_S)

    assert store.append("order-1", PLACED).version == 1


def test_a_full_disk_refuses_appends_and_serves_reads(fresh_memory: MemoryCluster, store: rewind.Store) -> None:
    with fresh_memory.storage_full():
        with pytest.raises(rewind.StorageFull):
            store.append("order-1", PLACED, timeout=SHORT_S)
        assert store.version("order-0") == 1

    assert store.append("order-1", PLACED).version == 1


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
@pytest.mark.parametrize("written", [True, False])
def test_an_unknown_outcome_is_the_one_asked_for_and_can_be_repeated(
    fresh_memory: MemoryCluster, store: rewind.Store, written: bool, expected: int
) -> None:
    with fresh_memory.outcome_unknown(written=written), pytest.raises(rewind.OutcomeUnknown):
        store.append("order-1", PLACED, expected, timeout=SHORT_S)

    assert store.version("order-1") == written
    assert store.append("order-1", PLACED, expected).version == 1


@pytest.mark.parametrize("written", [True, False])
def test_an_append_that_outlasts_the_failure_succeeds(
    fresh_memory: MemoryCluster, store: rewind.Store, written: bool
) -> None:
    with fresh_memory.outcome_unknown(written=written):
        future = store.submit("order-1", PLACED)
        for _ in range(2):  # the first may overtake the append
            store.version("order-1")
        assert not future.done()

    assert future.result().version == 1


@pytest.mark.parametrize("partitions", [0, 1025, "4"])
def test_an_impossible_number_of_partitions_is_refused(partitions: int) -> None:
    with pytest.raises(ValueError, match="from 1 to 1024"):
        MemoryCluster(partitions=partitions)


def test_a_restart_keeps_the_events_and_its_clients_go_on_with_new_leaders(fresh_memory, store):
    store.append("s", PLACED)
    before = fresh_memory._node

    fresh_memory.restart()

    assert (store.append("s", PLACED).version, fresh_memory._node is before) == (2, False)


def test_events_expire_at_once_and_at_a_later_time(fresh_memory, store):
    store.set_retention("default", max_events=2, max_age=timedelta(days=1))
    store.append("s", [PLACED] * 3)
    counts = []

    for now in None, datetime.now(UTC) + timedelta(days=2):
        fresh_memory.expire(now)
        counts.append(len(list(store.read_all())))

    assert counts == [2, 0]
