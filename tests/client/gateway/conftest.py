"""Fixtures for the gateway and for `rewind group push`."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from uuid import uuid4

import pytest
from gateways.running import Caller, Program, in_thread

import rewind
from rewind.gateway import connections
from rewind_node.testing import MemoryCluster


@pytest.fixture(scope="session")
def default_partitions() -> int:
    return 3


@pytest.fixture
def context(memory: MemoryCluster) -> str:
    """Return the name of a context that no other test uses."""
    with rewind.connect(memory.url) as store:
        return store.create_context(f"context-{uuid4().hex[:12]}").name


@pytest.fixture
def store(memory: MemoryCluster, context: str) -> Iterator[rewind.Store]:
    with rewind.connect(memory.url, context=context, timeout=60) as connected:
        yield connected


@pytest.fixture
def make_caller(memory: MemoryCluster, context: str) -> Iterator[Callable[..., Caller]]:
    """Return a function that starts a gateway with some limits, and returns a caller in the test's context."""
    with ExitStack() as stack:
        yield lambda **options: Caller(stack.enter_context(in_thread(memory.url, **options)), context)


@pytest.fixture
def caller(make_caller: Callable[..., Caller]) -> Caller:
    return make_caller()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Program]]:
    """Return a function that starts `rewind` with some words. It ends with the test."""
    numbers = count()
    with ExitStack() as stack:
        yield lambda *words: stack.enter_context(closing(Program(tmp_path / f"rewind-{next(numbers)}.log", *words)))


@pytest.fixture
def not_waiting_for_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the gateways of this process stop at once, although workers hold events. Use it before `caller`."""
    monkeypatch.setattr("rewind.gateway.server.WORKERS_SHARE", 0)


@pytest.fixture(params=["httptools", "h11"])
def parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test twice: as installed, and with the gateways of this process as if httptools were missing."""
    assert connections.HAS_HTTPTOOLS
    monkeypatch.setattr(connections, "HAS_HTTPTOOLS", request.param == "httptools")
