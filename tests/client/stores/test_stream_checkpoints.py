"""A subscription to one stream that starts after a version: its first checkpoint, and the warning about retention."""

from unittest.mock import patch
from uuid import uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.core import retention
from rewind_node.testing import MemoryCluster

THREE = [NewEvent("Changed", b"{}")] * 3


@pytest.fixture(scope="module")
def memory():
    with patch.object(retention, "STEP_US", 100_000), MemoryCluster(partitions=1) as cluster:
        yield cluster


@pytest.fixture
def context(memory):
    with rewind.connect(memory.url, timeout=60) as admin:
        return admin.create_context(f"c{uuid4().hex}").name


@pytest.fixture
def store(memory, context):
    with rewind.connect(memory.url, context=context, timeout=60) as store:
        yield store


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def first_checkpoint(request, memory, context):
    """Return a function that subscribes on a new connection, and returns the checkpoint before any event."""

    def subscribe(after, **options):
        shell = request.param(memory.url, context=context, timeout=60)
        try:
            return shell.call("subscribe_stream", "s", after, **options).checkpoint
        finally:
            shell.close()

    return subscribe


def version_after(store, checkpoint):
    store.append("s", THREE)
    with store.subscribe_stream("s", checkpoint) as subscription:
        return next(subscription).version


@pytest.mark.parametrize(("after", "first"), [(0, 1), (2, 3), (3, 4), (5, 4)])
def test_the_first_checkpoint_resumes_after_the_version_or_at_the_streams_end(
    store, first_checkpoint, caplog, after, first
):
    store.append("s", THREE)

    assert version_after(store, first_checkpoint(after)) == first
    assert caplog.messages == []


@pytest.mark.parametrize(("after", "first"), [(None, 1), (0, 1), (2, 3)])
def test_expired_events_of_other_streams_do_not_overtake_the_first_checkpoint(
    store, context, first_checkpoint, after, first
):
    store.append("other", THREE)
    store.append("s", THREE)
    store.set_retention(context, max_events=3)
    until(lambda: store.version("other") == 0)
    store.set_retention(context, max_events=100)

    assert version_after(store, first_checkpoint(after)) == first


def test_the_first_checkpoint_after_a_truncated_version_is_not_before_it(store, first_checkpoint):
    seen = store.append("s", THREE)
    store.append("s", THREE)
    store.truncate_stream("s", before=5)

    checkpoint = first_checkpoint(seen.version)

    assert rewind.has_reached(checkpoint, seen.token)
    assert version_after(store, checkpoint) == 5


def test_the_first_checkpoint_after_the_last_expired_version_skips_truncated_ones(store, context, first_checkpoint):
    store.append("s", THREE)
    store.append("s", THREE)
    store.set_retention(context, max_events=3)
    until(lambda: next(iter(store.read("s", after=None))).version >= 4)
    store.set_retention(context, max_events=100)
    store.truncate_stream("s", before=6)

    assert version_after(store, first_checkpoint(3)) == 6


@pytest.mark.parametrize(("after", "warnings"), [(2, 1), (0, 0), (None, 0), (rewind.NOW, 0)], ids=str)
def test_a_version_draws_a_warning_in_a_context_with_retention(
    store, context, first_checkpoint, caplog, after, warnings
):
    store.append("s", THREE)
    store.set_retention(context, max_events=100)

    first_checkpoint(first_checkpoint(after))

    assert ["resume from a checkpoint" in each for each in caplog.messages] == [True] * warnings


def test_a_subscription_begins_although_its_version_cannot_be_looked_up(memory, store, caplog):
    store.append("s", THREE)

    with memory.unavailable():
        subscription = store.subscribe_stream("s", 2, timeout=0.05)

    with subscription:
        assert next(subscription).version == 3
    assert "may repeat earlier ones" in caplog.text
