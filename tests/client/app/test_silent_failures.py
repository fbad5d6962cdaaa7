"""Situations in which an application could lose data, keep erased data or stand still without an error."""

import asyncio
import math
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import pydantic
import pytest
from app_examples.domain import (
    CODEC,
    LOG,
    WAIT_S,
    Added,
    add,
    append,
    commands_on,
    evolve,
    logged,
    record,
    refuse,
    ring,
    stored,
)
from waiting import until

import rewind
from rewind import InvalidArgument, Match
from rewind.app import (
    AsyncProjection,
    Codec,
    Commands,
    Memory,
    Projection,
    ProjectionFailed,
    Timer,
    Timers,
    Tombstone,
    sqlite,
)
from rewind.app.projections import databases
from rewind_node.testing import MemoryCluster

PAST = datetime(2020, 1, 1, tzinfo=UTC)
# The main thread ends first, and leaves the work to another one.
LATE_WORKER = """
import sys, threading, rewind
from datetime import UTC, datetime
from app_examples.domain import Timers, commands_on, ring
timers = Timers(commands_on(rewind.connect(sys.argv[1])), {"t": ring}, sys.argv[2], prefix="")
threading.Thread(target=lambda: threading.main_thread().join() or print(timers.fire_due(datetime.now(UTC)))).start()
"""


class Closed(pydantic.BaseModel):
    pass


class Login(pydantic.BaseModel):
    key: pydantic.SecretStr


class WrittenByAlias(pydantic.BaseModel):
    cents: int = pydantic.Field(0, serialization_alias="amount")


class ReadByAlias(pydantic.BaseModel):
    cents: int = pydantic.Field(0, validation_alias="amount")


class Payment(pydantic.BaseModel):
    cents: int


class CardPayment(Payment):
    card: str


class Paid(pydantic.BaseModel):
    payments: list[Payment]


@dataclass
class Measured:
    limit: float | None = None
    values: list[float] = field(default_factory=list)
    details: dict[str, Any] = field(default_factory=dict)


def test_a_repetition_that_decides_otherwise_on_a_stale_cache_returns_the_first_outcome(store):
    first = []

    def overtaken(_):
        first.append(commands_on(store).execute("s", add(1), id="request"))
        return [Added(2)]

    assert [commands_on(store).execute("s", overtaken, id="request")] == first


def test_a_model_without_fields_is_not_taken_for_an_empty_decision(store):
    with pytest.raises(InvalidArgument, match="must be a list, not Closed"):
        Commands(store, Codec(Closed), list, evolve).execute("s", lambda _: Closed())


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (Login(key="918273"), "key"),
        (WrittenByAlias(cents=918273), "cents"),
        (ReadByAlias(amount=918273), "cents"),
        (Paid(payments=[CardPayment(cents=1, card="918273")]), "payments"),
        (Measured(math.inf), "limit"),
        (Measured(details={"mean": math.nan}), "details"),
    ],
)
def test_an_event_that_would_come_back_with_other_values_is_not_written(store, value, name):
    with pytest.raises(InvalidArgument, match=f"field {name} of") as raised:
        Commands(store, Codec(type(value)), list, evolve).execute("s", lambda _: [value])

    assert "918273" not in str(raised.value)
    assert stored(store) == []


def test_values_that_only_change_their_python_type_are_written(store):
    value = Measured(1, (2, 3), {"at": PAST, "by": {4: {5}}, "part": Added(6)})

    outcome = Commands(store, Codec(Measured), list, evolve).execute("s", lambda _: [value])

    assert outcome.events[0].details == {"at": "2020-01-01T00:00:00Z", "by": {"4": [5]}, "part": {"n": 6}}


def test_each_match_of_a_query_must_cover_the_old_types(store):
    commands = Commands(store, Codec(Added, old={"Put": Added}), list, evolve)
    current = Match(types=["Added"], tags=["a"])

    with pytest.raises(InvalidArgument, match="but not 'Put'"):
        commands.execute_query([current, Match(types=["Added", "Put"], tags=["b"])], "{k}s", add(), prefix="{k}")
    for wider in Match(types=["Put"]), Match(tags=["a"]):
        commands.execute_query([current, wider], "{k}s", add(), prefix="{k}")


def test_functions_whose_bodies_would_never_run_are_refused(store):
    def generator(*_):
        yield

    async def coroutine(*_):
        pass

    with pytest.raises(InvalidArgument, match="plain functions"):
        Commands(store, CODEC, list, coroutine)
    for apply in generator, None:
        with pytest.raises(InvalidArgument, match="apply must be"):
            Projection(store, "log", CODEC, Memory(list), apply)


@pytest.mark.parametrize(
    ("delete", "covered"),
    [
        (lambda store: store.erase("s", [2]), [2]),
        (lambda store: store.truncate_stream("s", 3), [1, 2]),
        (lambda store: store.delete_stream("s"), [1, 2, 3]),
    ],
)
def test_a_tombstone_that_was_itself_erased_still_covers_its_events(store, delete, covered):
    seen = []
    view = Projection(store, "log", CODEC, Memory(list), lambda _, value, __: seen.append(value))
    append(store, "s", 1, 2, 3)
    view.catch_up()

    store.erase("s", [delete(store).version])
    view.catch_up()

    assert isinstance(seen[3], Tombstone)
    assert list(filter(seen[3].covers, range(1, 6))) == covered


def test_a_handler_that_rolls_back_and_then_commits_is_not_retried(store, tmp_path):
    def apply(tx, value, event):
        tx.rollback()
        with tx:
            record(tx, value, event)

    append(store, "s", 1)
    database = sqlite(tmp_path / "view.db", LOG)

    for _ in range(2):
        with pytest.raises(InvalidArgument, match="rebuild"):
            Projection(store, "log", CODEC, database, apply).catch_up()
    assert logged(database) == [("s", 1)]


def test_a_handler_that_ends_its_thread_is_reported(store, tmp_path):
    token = append(store, "s", 1).token
    view = Projection(store, "log", CODEC, sqlite(tmp_path / "view.db"), lambda *_: sys.exit(3))

    ended = "ended by SystemExit"
    with pytest.raises(rewind.RewindError, match=ended), view, pytest.raises(rewind.RewindError, match=ended):
        view.wait_for(token)


def test_the_log_leaves_out_the_row_that_a_failed_commit_quotes(store, tmp_path, caplog):
    database = sqlite(tmp_path / "view.db", LOG)

    @contextmanager
    def begin():
        with database() as tx:
            yield tx
            if tx.execute("SELECT * FROM log").fetchall():  # PostgreSQL's text for a deferred constraint.
                raise sqlite3.IntegrityError("duplicate key value\nDETAIL:  Key (value)=(918273) already exists.")

    append(store, "s", 918273)
    with Projection(store, "log", CODEC, begin, record) as view:
        until(lambda: view.error)

    assert "duplicate key value" in caplog.text
    assert "918273" not in caplog.text


@pytest.mark.slow
@pytest.mark.asyncio
async def test_tasks_that_wait_for_an_sqlite_file_leave_a_thread_to_its_writer(store, url, tmp_path, monkeypatch):
    monkeypatch.setattr(databases, "BUSY_TIMEOUT_S", 5)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    database = sqlite(tmp_path / "view.db", LOG)
    append(store, "s", 1)

    async with await rewind.connect_async(url) as other:
        await asyncio.gather(*(AsyncProjection(other, name, CODEC, database, record).catch_up() for name in "abcdef"))

    assert logged(database) == [("s", 1)] * 6


def test_the_timers_of_a_stream_outside_the_prefix_are_not_listed_as_none(store, tmp_path):
    with pytest.raises(InvalidArgument, match="prefix 'order-'"):
        Timers(commands_on(store), {"t": ring}, tmp_path / "timers.db", prefix="order-").pending("cart-1")


@pytest.mark.slow
def test_timers_fire_after_the_main_thread_has_ended(store, url, tmp_path):
    commands_on(store).execute("s", lambda _: [Timer("t", PAST)])
    program = f"import sys; sys.path = {sys.path!r}{LATE_WORKER}"

    output = subprocess.check_output([sys.executable, "-c", program, url, tmp_path / "timers.db"], timeout=WAIT_S)

    assert output.strip() == b"1"


@pytest.mark.parametrize("what", ["cluster", "context"])
def test_a_read_model_from_elsewhere_is_refused_with_its_way_out(store, memory, tmp_path, what):
    database = sqlite(tmp_path / "view.db", LOG)
    with MemoryCluster(partitions=1) as second, rewind.connect((second if what == "cluster" else memory).url) as other:
        append(other, "elsewhere", 1)
        Projection(other, "log", CODEC, database, record).catch_up()
    token, view = append(store, "s", 1).token, Projection(store, "log", CODEC, database, record)

    for call in (view.catch_up, view.run, view.__enter__, view.lag, lambda: view.wait_for(token)):
        with pytest.raises(InvalidArgument, match=r"projection 'log' .* or rebuild it"):
            call()
    view.rebuild(lambda tx: tx.execute("DELETE FROM log"))
    view.catch_up()

    assert logged(database) == [("s", 1)]


@pytest.mark.asyncio
async def test_asyncpg_is_refused_at_the_start(url):
    connection = type("Connection", (), {"__module__": "asyncpg.connection"})()

    async with rewind.connect_async(url) as awaited:
        for begin in (lambda: connection, lambda: nullcontext(connection)):
            with pytest.raises(InvalidArgument, match="use psycopg, or SQLAlchemy"):
                await AsyncProjection(awaited, "log", CODEC, begin, record).__aenter__()


def test_a_command_after_a_fork_does_not_wait_for_a_lock_of_its_parent(store, monkeypatch):
    commands = commands_on(store)

    def as_the_child(_):
        with monkeypatch.context() as patch:
            patch.setattr(store._engine, "_pid", -1)
            for call in (lambda: commands.execute("s", refuse, timeout=1), lambda: commands.load("s", timeout=1)):
                with pytest.raises(rewind.Closed, match="fork"):
                    call()
        return []

    commands.execute("s", as_the_child)


def test_a_worker_that_a_permanent_error_has_ended_is_not_running(store):
    view = Projection(store, "log", CODEC, Memory(list), refuse)
    states = [view.is_running]

    with suppress(ProjectionFailed), view:
        states.append(view.is_running)
        append(store, "s", 1)
        until(lambda: not view.is_running)

    assert (states, type(view.error)) == ([False, True], ProjectionFailed)
