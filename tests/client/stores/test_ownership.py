"""Stores that share connections, unreferenced stores, and the systems that the client is imported on."""

import asyncio
import copy
import gc
import pickle
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from waiting import until_async

import rewind
from rewind import NewEvent

EVENT = NewEvent("T", b"")
HOLDERS = {
    "read": lambda store: store.read("s"),
    "read_all": lambda store: store.read_all(ordered=False),
    "streams": lambda store: store.streams(),
    "subscribe": lambda store: store.subscribe(),
    "subscribe_stream": lambda store: store.subscribe_stream("s"),
    "group": lambda store: store.group("g"),
    "with_context": lambda store: store.with_context("default").read("s"),
}


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def shell(request: pytest.FixtureRequest, server: Any) -> Iterator[Any]:
    shell = request.param(server.addresses)
    shell.call("create_context", "tenant")
    yield shell
    shell.close()


def tenant_of(shell: Any) -> Any:
    """Return a shell around the store of another context."""
    tenant = object.__new__(type(shell))
    vars(tenant).update(vars(shell), store=shell.call("with_context", "tenant"))
    return tenant


def test_another_context_has_its_own_streams_over_the_same_connections(server: Any, shell: Any) -> None:
    tenant = tenant_of(shell)

    shell.call("append", "s", NewEvent("Default", b""))
    result = tenant.call("append", "s", NewEvent("Tenant", b""))

    assert [event.type for event in tenant.rest(tenant.call("read", "s", at_least=result.token))] == ["Tenant"]
    assert [event.type for event in tenant.take(tenant.call("subscribe"), 1)] == ["Tenant"]
    assert max(len(node.clients) for node in server.cluster.nodes) == 1
    with pytest.raises(rewind.ContextNotFound):
        shell.call("with_context", "nobody")


def test_another_context_is_found_and_used_after_its_leaders_have_changed(server: Any, shell: Any) -> None:
    before = tenant_of(shell)
    before.call("append", "s", EVENT)

    for partition in (0, server.cluster.partition_of("s")):
        server.do(lambda p=partition: server.cluster.elect(p, server.cluster.other(server.cluster.leading(p))))

    assert [each.call("append", "s", EVENT).version for each in (before, tenant_of(shell))] == [2, 3]


def test_closing_a_borrowed_store_ends_its_own_consumers_and_nothing_else(shell: Any) -> None:
    tenant, other = tenant_of(shell), tenant_of(shell)
    consumers = [tenant.call("subscribe"), tenant.call("group", "g")]
    others = other.call("subscribe")

    tenant.call("close")

    assert [tenant.rest(consumer) for consumer in consumers] == [[], []]
    for call in (("append", "s", EVENT), ("version", "s"), ("status",), ("with_context", "tenant")):
        with pytest.raises(rewind.Closed):
            tenant.call(*call)
    assert other.call("append", "s", EVENT).version == other.take(others, 1)[0].version == 1
    assert shell.call("version", "s") == 0


def test_closing_a_borrowed_store_waits_for_the_appends_that_it_has_submitted(shell: Any) -> None:
    tenant = tenant_of(shell)

    async def submit_and_close() -> list[bool]:
        futures = [await tenant.store.submit("s", EVENT) for _ in range(50)]
        await tenant.store.close()
        return [future.done() for future in futures]

    if isinstance(shell, AsyncioShell):
        done = shell.run(submit_and_close())
    else:
        futures = [tenant.store.submit("s", EVENT) for _ in range(50)]
        tenant.store.close()
        done = [future.done() for future in futures]

    assert all(done)


def test_a_shallow_copy_of_a_store_works(shell: Any) -> None:
    shell.store = copy.copy(shell.store)

    assert shell.call("append", "s", EVENT).version == 1


def test_closing_the_store_that_connected_closes_those_that_borrow(shell: Any) -> None:
    tenant = tenant_of(shell)

    shell.call("close")

    with pytest.raises(rewind.Closed):
        tenant.call("version", "s")


def test_an_unreferenced_store_finishes_its_appends_and_closes_with_a_warning(server: Any) -> None:
    store = rewind.connect(server.addresses)
    engine, future = store._engine, store.submit("s", EVENT)

    with pytest.warns(ResourceWarning, match="unclosed <Store 'default'"):
        del store
    engine._thread.join(20)

    assert future.result().version == 1
    assert engine._sockets.closed


@pytest.mark.parametrize("name", HOLDERS)
def test_what_a_store_has_returned_keeps_it_open(server: Any, name: str) -> None:
    store = rewind.connect(server.addresses)
    store.append("s", EVENT)
    engine, holder = store._engine, HOLDERS[name](store)

    del store
    assert next(holder)
    with pytest.warns(ResourceWarning, match="unclosed"):
        del holder
    engine._thread.join(20)

    assert engine._sockets.closed


@pytest.mark.parametrize("name", ["read", "subscribe", "group"])
def test_an_asyncio_store_is_closed_once_nothing_of_it_is_held(server: Any, name: str) -> None:
    async def run() -> int:
        store = await rewind.connect_async(server.addresses)
        await store.append("s", EVENT)
        engine, holder = store._engine, HOLDERS[name](store)
        await anext(holder)
        future = await store.submit("s", EVENT)
        del store
        assert engine.is_open
        with pytest.warns(ResourceWarning, match="unclosed <AsyncStore"):  # noqa: PT031 - either may be the last
            del holder
            gc.collect(0)
        await until_async(lambda: engine._sockets.closed, limit_s=20)
        return future.result().version

    assert asyncio.run(run()) == 2


def test_a_store_says_why_it_cannot_be_pickled(shell: Any) -> None:
    with pytest.raises(TypeError, match="connect in the worker"):
        pickle.dumps(shell.store)


@pytest.mark.slow
def test_the_client_works_without_fork_and_loads_no_native_module_without_the_gil(server: Any) -> None:
    code = f"""
import os, sys, sysconfig, time
del os.fork, os.register_at_fork, time.clock_gettime_ns, time.CLOCK_MONOTONIC  # as on Windows
sys.modules.update(fcntl=None, resource=None, pwd=None, grp=None)
sysconfig.get_config_vars()["Py_GIL_DISABLED"] = 1
import rewind
with rewind.connect({server.addresses!r}) as store:
    print(store.append("s", rewind.NewEvent("T", b"")).version, "rewind_cluster.fast._fast" in sys.modules)
"""

    ended = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True, timeout=60)

    assert (ended.stderr, ended.stdout) == ("", "1 False\n")
