"""One client that writes to many contexts, and events without end."""

from itertools import repeat

import pytest

import rewind
from rewind import NewEvent, TooLarge
from rewind.core.appends.writer import Writer
from rewind.core.appends.writers import CONTEXTS_WITH_OWN_SESSIONS
from rewind_node.partition.applied import sessions
from rewind_node.partition.applied.sessions import SessionTable
from rewind_node.testing import MemoryCluster


def test_contexts_that_are_written_in_turn_share_a_few_sessions(monkeypatch):
    opened, open_session = [], SessionTable.opened
    monkeypatch.setattr(SessionTable, "opened", lambda *given: opened.append(given) or open_session(*given))
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        tenants = [store.with_context(store.create_context(f"tenant-{number}").name) for number in range(20)]

        for version in range(3):
            for number, tenant in enumerate(tenants):
                assert tenant.append("s", NewEvent("T", b"%d" % number), expected=version).version == version + 1
        in_turn = len(opened)
        for future in [tenant.submit("s", NewEvent("T", b"%d" % number)) for number, tenant in enumerate(tenants)]:
            assert future.result().version == 4

        assert in_turn <= CONTEXTS_WITH_OWN_SESSIONS + 1
        for number, tenant in enumerate(tenants):
            assert [event.data for event in tenant.read("s")] == [b"%d" % number] * 4


@pytest.mark.parametrize("event", [NewEvent("T", bytes(1 << 20)), NewEvent("T", b"", metadata={"a": "x" * 60_000})])
def test_an_endless_generator_of_large_events_is_refused_at_the_limit_of_bytes(event):
    taken = []
    with MemoryCluster() as cluster, rewind.connect(cluster.url) as store, pytest.raises(TooLarge, match="bytes"):
        store.append("s", (taken.append(each) or each for each in repeat(event)))

    assert len(taken) < 200


def test_a_client_does_not_try_its_evicted_sessions_one_by_one(monkeypatch):
    taken, take_session = [], Writer.take_session
    monkeypatch.setattr(Writer, "take_session", lambda *given: taken.append(given) or take_session(*given))
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        tenants = [store.with_context(store.create_context(f"tenant-{number}").name) for number in range(12)]
        for _ in range(2):
            for future in [tenant.submit("s", NewEvent("T", b"")) for tenant in tenants]:
                future.result()
        monkeypatch.setattr(sessions, "SESSIONS_MAX", 1)
        with rewind.connect(cluster.url) as other:
            other.append("s", NewEvent("T", b""))
        taken.clear()

        assert tenants[0].append("s", NewEvent("T", b"")).version == 3
        assert len(taken) <= 1
