"""Each storage engine, and a store on it."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from node_storage.engines import SMALL_MAP_BYTES, LmdbMachine, Machine, MemoryMachine

from rewind_node.storage.base.tables import Tables
from rewind_node.storage.log.store import NodeStore


@pytest.fixture(params=["memory", "lmdb"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    started: Machine = MemoryMachine() if request.param == "memory" else LmdbMachine(tmp_path, SMALL_MAP_BYTES)
    yield started
    started.stop()


@pytest.fixture
def engine(machine: Machine) -> Tables:
    machine.engine.create_table("t")
    machine.engine.commit()
    return machine.engine


@pytest.fixture
def store(machine: Machine) -> NodeStore:
    store = NodeStore(machine.engine)
    store.create_partition(1)
    store.commit()
    return store
