"""Checkpoint tables and timer indexes that released versions wrote are used unchanged.

`released/` has the files of each version, from a `MemoryCluster` with the ID and the commands of the fixture `store`.
A projection caught up into `view.db`. A worker with `timers.db` then fired each `t`, and failed once at each `bad`.
"""

import sqlite3
import tarfile
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest import mock
from uuid import UUID

import pytest
from app_examples.domain import CODEC, LOG, Added, Rang, commands_on, logged, record, ring, stored

import rewind
from rewind.app import PendingTimer, Projection, Timer, Timers, sqlite
from rewind_node.testing import MemoryCluster

AT = datetime(2999, 1, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def store():
    with mock.patch("rewind_node.testing.uuid4", return_value=UUID(int=4)):
        cluster = MemoryCluster(partitions=2)
    with cluster, rewind.connect(cluster.url) as store:
        for decision in ([Added(1), Timer("t", AT), Timer("bad", AT)], [Rang("t", AT), Timer.cancel("t")]):
            for stream in "abc":
                commands_on(store).execute(stream, lambda _, decision=decision: decision)
        yield store


def schemas(folder):
    found = []
    for name in ("view.db", "timers.db"):
        with closing(sqlite3.connect(folder / name)) as connection:
            found += connection.execute("SELECT sql FROM sqlite_master WHERE type != 'view'")
    return found


def test_the_files_of_0_4_0_go_on_from_their_checkpoints(store, tmp_path, caplog):
    with tarfile.open(Path(__file__).parent / "released/0.4.0.tar.xz") as archive:
        for member in archive:
            (tmp_path / member.name).write_bytes(archive.extractfile(member).read())
    before, database = schemas(tmp_path), sqlite(tmp_path / "view.db", LOG)
    assert logged(database) == [("a", 2), ("b", 2), ("c", 2)]
    timers = Timers(commands_on(store), {"bad": ring}, tmp_path / "timers.db", prefix="")

    assert timers.pending() == [PendingTimer(stream, "bad", AT, 1) for stream in "abc"]  # A rebuild would count none.
    assert timers.fire_due(AT + timedelta(seconds=1)) == 3
    Projection(store, "log", CODEC, database, record, skip_unknown=True, skip_expired=True).catch_up()

    assert (logged(database), schemas(tmp_path), caplog.text) == (stored(store), before, "")
