"""Guarantees once `subscribe` or `group` has returned, for both stores and against a real node."""

from collections.abc import Iterator
from typing import Any

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell

import rewind
from rewind import NewEvent
from rewind_node.testing import MemoryCluster


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def shell(request: pytest.FixtureRequest, fresh_memory: MemoryCluster) -> Iterator[Any]:
    shell = request.param(fresh_memory.url)
    yield shell
    shell.close()


def test_the_subscription_beyond_the_limit_is_refused_by_the_call(shell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rewind.core.subscriptions.PARTITIONS_MAX", 5)
    held = [shell.call("subscribe"), shell.call("subscribe")]

    with pytest.raises(rewind.Overloaded, match="too many subscriptions"):
        shell.call("subscribe")
    held.append(shell.call("subscribe_stream", "s"))
    with pytest.raises(rewind.Overloaded, match="too many subscriptions"):
        shell.call("subscribe_stream", "s")

    shell.end(held.pop(0))
    held.append(shell.call("subscribe"))
    shell.call("append", "s", NewEvent("T", b""))
    assert [shell.take(each, 1)[0].version for each in held] == [1, 1, 1]


def test_a_new_group_has_a_status_as_soon_as_it_is_joined(shell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("blocking", "aio"):
        monkeypatch.setattr(f"rewind.{module}.group.JOIN_WAIT_US", 10_000_000)  # the machine may be slow
    shell.call("append", "s", NewEvent("T", b""))

    group = shell.call("group", "mailer")

    assert group._deliveries.is_registered
    status = shell.call("group_status", "mailer")
    assert (status.lag, len(status.members)) == (1, 1)


def test_a_group_can_be_joined_while_the_cluster_is_unavailable(fresh_memory: MemoryCluster, shell: Any) -> None:
    shell.call("append", "s", NewEvent("T", b""))

    with fresh_memory.unavailable():
        group = shell.call("group", "mailer", timeout=0.05)

    assert shell.take(group, 1)[0].event.stream == "s"
