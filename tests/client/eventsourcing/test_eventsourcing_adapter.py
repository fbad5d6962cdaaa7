"""Tests of `rewind.eventsourcing` beyond the library's own cases, with its SQLite module as the reference."""

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from eventsourcing.persistence import (
    DataError,
    IntegrityError,
    InterfaceError,
    OperationalError,
    ProgrammingError,
    StoredEvent,
    Tracking,
)
from eventsourcing.sqlite import SQLiteFactory, SQLiteTrackingRecorder
from eventsourcing.utils import Environment
from manual import block

import rewind
from rewind.core.reading.reads import ContextRead
from rewind.eventsourcing import RewindFactory
from rewind_node.testing import MemoryCluster

DOG, CAT = UUID(int=1), UUID(int=2)
MANY_TOPICS = ["topic-1", *(f"other-{number}" for number in range(300))]

Factories = Callable[..., RewindFactory]


@pytest.fixture
def env(url: str) -> dict[str, str]:
    return {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": url, "REWIND_CONTEXT_PREFIX": uuid4().hex}


@pytest.fixture
def factory(env: dict[str, str]) -> Iterator[Factories]:
    """Return a function that creates factories for one application, as its processes would."""
    with ExitStack() as stack:
        yield lambda **more: stack.enter_context(closing(RewindFactory(Environment("Pets", env | more))))


@pytest.fixture
def sqlite() -> Iterator[SQLiteFactory]:
    with closing(SQLiteFactory({"SQLITE_DBNAME": ":memory:"})) as made:
        yield made


def events(aggregate: UUID | str, *versions: int) -> list[StoredEvent]:
    return [StoredEvent(aggregate, version, f"topic-{version % 2}", b"%d" % version) for version in versions]


def output_of(source: str, env: dict[str, str]) -> str:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", source]  # Python warns of forks with threads
    return subprocess.check_output(command, env=env, text=True, stderr=subprocess.STDOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("purpose", "versions"), [("events", range(1, 6)), ("events", range(5)), ("snapshots", (2, 5, 0, 4, 7, 1, 3))]
)
def test_events_are_selected_as_by_sqlite(factory: Factories, sqlite: SQLiteFactory, purpose: str, versions) -> None:
    ours, theirs = factory().aggregate_recorder(purpose), sqlite.aggregate_recorder(purpose)
    for recorder in (ours, theirs):
        recorder.insert_events(events(DOG, *versions))

    for gt, lte, desc, limit in product((None, -1, 0, 2, 9), (None, 0, 3, 5, 9), (False, True), (None, 0, 1, 2)):
        asked = {"gt": gt, "lte": lte, "desc": desc, "limit": limit}
        assert ours.select_events(DOG, **asked) == theirs.select_events(DOG, **asked), asked


@pytest.mark.slow
def test_notifications_are_numbered_and_selected_as_by_sqlite(factory: Factories, sqlite: SQLiteFactory) -> None:
    ours, theirs = factory().application_recorder(), sqlite.application_recorder()
    mixed = events(DOG, 1, 2) + events(CAT, 0) + events(DOG, 3) + events(CAT, 1, 2)

    assert ours.insert_events(mixed) == theirs.insert_events(mixed)
    for asked in product((None, 0, 2, 99), (0, 2, 99), (None, 0, 4), ((), ["topic-0"], MANY_TOPICS)):
        assert ours.select_notifications(*asked) == theirs.select_notifications(*asked), asked
    with ours.subscribe(1, MANY_TOPICS) as subscription:
        assert [next(subscription).id, next(subscription).id] == [4, 5]


@pytest.mark.parametrize(("stop", "scanned_max"), [(10, 50), (150, 150), (900, 1000)])
def test_a_selection_by_topics_reads_little_beyond_its_stop(
    factory: Factories, monkeypatch: pytest.MonkeyPatch, stop: int, scanned_max: int
) -> None:
    recorder = factory().application_recorder()
    topics = ["rare" if number in (7, 120, 950) else "common" for number in range(1, 1001)]
    stored = [StoredEvent(DOG, number, topic, b"") for number, topic in enumerate(topics, 1)]
    for start in range(0, 1000, 50):  # nodes send whole appends
        recorder.insert_events(stored[start : start + 50])
    scanned, accept = [], ContextRead.accept

    def counting(read: ContextRead, partition: int, chunk) -> None:
        scanned.append(max(0, chunk.through - chunk.after))
        accept(read, partition, chunk)

    monkeypatch.setattr(ContextRead, "accept", counting)

    found = recorder.select_notifications(1, 10, stop=stop, topics=["rare"])

    assert [each.id for each in found] == [number for number in (7, 120) if number <= stop]
    assert stop <= sum(scanned) <= scanned_max


@pytest.mark.parametrize("refused", [events(DOG, 3, 2), events(DOG, 3, 3), events(CAT, 1) + events(DOG, 2)])
def test_a_call_with_a_duplicate_snapshot_records_none(factory: Factories, refused: list[StoredEvent]) -> None:
    recorder = factory().aggregate_recorder("snapshots")
    recorder.insert_events(events(DOG, 2))

    with pytest.raises(IntegrityError):
        recorder.insert_events(refused)

    assert [recorder.select_events(each) for each in (DOG, CAT)] == [events(DOG, 2), []]


@pytest.mark.parametrize("first", [0, 1])
def test_a_recorder_that_has_not_read_an_aggregate_can_only_write_its_next_version(
    factory: Factories, first: int
) -> None:
    factory().application_recorder().insert_events(events(DOG, *range(first, 4)))
    other = factory().application_recorder()

    for wrong in (0, 1, 2, 3, 6):
        with pytest.raises(IntegrityError):
            other.insert_events(events(CAT, 1) + events(DOG, wrong))
    other.insert_events(events(CAT, 1) + events(DOG, 4))

    assert other.select_events(DOG) == events(DOG, *range(first, 5))


def test_of_racing_snapshots_each_version_is_taken_once(factory: Factories) -> None:
    recorder = factory().aggregate_recorder("snapshots")

    with ThreadPoolExecutor(6) as threads:
        tries = [threads.submit(recorder.insert_events, events(DOG, version)) for version in (30, 10, 20) * 2]

    assert [type(each.exception()) for each in tries if each.exception()] == [IntegrityError] * 3
    assert recorder.select_events(DOG) == events(DOG, 10, 20, 30)


@pytest.mark.slow
def test_racing_followers_process_each_notification_once_and_leave_no_holes(factory: Factories) -> None:
    def follow(recorder) -> None:
        while (done := recorder.max_tracking_id("Dogs") or 0) < 30:
            with suppress(IntegrityError):
                recorder.insert_events(events(uuid4(), 1), tracking=Tracking("Dogs", done + 1))

    followers = [factory().process_recorder() for _ in range(3)]
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(follow, followers))

    assert [each.id for each in followers[0].select_notifications(None, 99)] == list(range(1, 31))


@pytest.mark.slow
def test_a_copy_by_export_and_import_has_the_same_ids_and_tracking(factory: Factories, url: str) -> None:
    original, copy = (factory(REWIND_CONTEXT_PREFIX=name).process_recorder() for name in ("original", "copy"))
    original.insert_events(events(CAT, 0) + events(DOG, 1) + events(CAT, 1), tracking=Tracking("Dogs", 7))
    command = [sys.executable, "-m", "rewind", "--servers", url, "--context"]

    exported = subprocess.check_output([*command, "original.Pets", "export"])
    subprocess.run([*command, "copy.Pets", "import", "-"], input=exported, check=True)

    assert copy.select_notifications(None, 9) == original.select_notifications(None, 9)
    assert copy.max_tracking_id("Dogs") == 7


@pytest.mark.slow
def test_failures_of_the_cluster_are_operational_errors(factory: Factories, memory: MemoryCluster) -> None:
    recorder = factory(REWIND_TIMEOUT="1").application_recorder()

    with memory.unavailable(), pytest.raises(OperationalError):
        recorder.select_events(DOG)
    with memory.outcome_unknown(written=True), pytest.raises(OperationalError, match="may have recorded") as raised:
        recorder.insert_events(events(DOG, 1))

    assert isinstance(raised.value.__cause__, rewind.OutcomeUnknown)
    with pytest.raises(IntegrityError):
        recorder.insert_events(events(DOG, 1))


def test_oversized_or_invalid_events_are_a_data_error(factory: Factories) -> None:
    recorder = factory().application_recorder()
    recorder.insert_events(events("fido", 1))

    for unfit in ([StoredEvent(DOG, 1, "large", bytes(2 << 20))], events(DOG, *range(1, 5000)), events(DOG, 0, -1)):
        with pytest.raises(DataError):
            recorder.insert_events(unfit)
    with pytest.raises(DataError, match="ORIGINATOR_ID_TYPE=text"):
        recorder.select_notifications(None, 1)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("REWIND_SERVERS", ""),
        ("REWIND_SERVERS", "127.0.0.1"),
        ("REWIND_SERVERS", "{url}/orders"),
        ("REWIND_SERVERS", "{url}?credentials=shop.rewind"),
        ("REWIND_CREDENTIALS", "missing.rewind"),
        ("REWIND_TIMEOUT", "soon"),
        ("REWIND_TIMEOUT", "-1"),
        ("REWIND_CONTEXT_PREFIX", "my shop"),
        ("REWIND_CONTEXT_PREFIX", "x" * 62),
        ("ORIGINATOR_ID_TYPE", "int"),
        ("CREATE_TABLE", "perhaps"),
    ],
)
def test_a_wrong_setting_is_named(factory: Factories, url: str, key: str, value: str) -> None:
    with pytest.raises(OSError, match=key):
        factory(**{key: value.format(url=url)}).application_recorder()


def test_a_view_of_another_store_gets_an_error_that_names_the_missing_variable(factory: Factories) -> None:
    with pytest.raises(OSError, match="PETS_PERSISTENCE_MODULE"):
        factory().tracking_recorder(SQLiteTrackingRecorder)


def test_a_context_that_is_missing_or_not_ordered_is_reported_at_startup(factory: Factories, url: str) -> None:
    with pytest.raises(ProgrammingError, match=r"shop\.Pets"):
        factory(REWIND_CONTEXT_PREFIX="shop", CREATE_TABLE="no").application_recorder()
    with rewind.connect(url) as store:
        store.create_context("shop.Pets")

    with pytest.raises(ProgrammingError, match="not ordered"):
        factory(REWIND_CONTEXT_PREFIX="shop").application_recorder()
    assert not factory(REWIND_CONTEXT_PREFIX="shop2").application_recorder().max_notification_id()


def test_connections_close_with_their_factory_or_when_garbage_collected(env: dict[str, str]) -> None:
    before = set(threading.enumerate())
    closed = RewindFactory(env)
    recorder = closed.application_recorder()
    subscription = recorder.subscribe()

    closed.close()
    RewindFactory(env).tracking_recorder()

    assert set(threading.enumerate()) <= before
    for call in (recorder.max_notification_id, subscription.__next__, subscription.__next__):
        with pytest.raises(InterfaceError):
            call()


@pytest.mark.slow
def test_an_application_keeps_working_in_both_processes_after_a_fork(env: dict[str, str]) -> None:
    source = """
import os
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
application = Application()
application.save(Aggregate())
if os.fork():
    os.wait()
print(application.save(Aggregate())[0].notification.id)
"""

    assert output_of(source, env) == "2\n3\n"


@pytest.mark.slow
def test_the_program_of_the_guide_prints_what_it_says(env: dict[str, str]) -> None:
    source = block("eventsourcing-program")

    assert output_of(source, env) == source.rpartition("# ")[2]


@pytest.mark.slow
def test_the_fixture_of_the_guide_gives_each_test_an_empty_store(tmp_path: Path) -> None:
    fixtures = block("eventsourcing-fixtures")
    tests = """
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate

@pytest.mark.parametrize("number", [1, 2])
def test_it(number):
    with Application() as first, Application() as second:
        first.save(Aggregate())
        assert second.recorder.max_notification_id() == 1
"""
    (tmp_path / "test_it.py").write_text(fixtures + tests)

    source = f"import pytest; pytest.main(['-q', {str(tmp_path)!r}])"

    assert "2 passed" in output_of(source, {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"})


def test_a_context_with_retention_is_refused(factory: Factories) -> None:
    with factory().application_recorder().datastore as store:
        store.set_retention(store.open_context().name, max_events=1000)

    with pytest.raises(ProgrammingError, match="has a retention"):
        factory().application_recorder()
