"""The presets: on rows that `eventsourcing` and Emmett have written, and on tables in the shape of the others'."""

import json
from contextlib import closing, suppress
from pathlib import Path

import pytest
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import IntegrityError, Tracking
from eventsourcing.system import Follower

from rewind import NewEvent
from rewind.cli.moving.plan import Plan
from rewind.cli.moving.selection import select
from rewind.cli.moving.sources.postgresql import PostgreSQL

pytestmark = pytest.mark.slow


class Dog(Aggregate):
    def __init__(self):
        self.meals = 0

    @event("Fed")
    def feed(self):
        self.meals += 1


class OldDog(Dog):
    INITIAL_VERSION = 0


class Kennel(Follower):
    def policy(self, domain_event, processing_event):
        """Do nothing: only the tracking matters."""

    def fill(self):
        dogs = Dog(), OldDog()
        self.save(*dogs)
        for dog in dogs * 2:
            for rival in [self.repository.get(dog.id) for _ in range(2)]:
                rival.feed()
                with suppress(IntegrityError):  # In PostgreSQL the loser uses up a notification ID.
                    self.save(rival)
            self.take_snapshot(dog.id)
        self.recorder.insert_tracking(Tracking("Shop", 21))
        return [dog.id for dog in dogs]

    def facts(self, ids):
        return (
            [(dog.version, dog.meals) for dog in map(self.repository.get, ids)],
            [snapshot.originator_version for each in ids for snapshot in self.snapshots.get(each)],
            [(each.id, each.originator_version, each.topic) for each in self.recorder.select_notifications(1, 100)],
            self.recorder.max_tracking_id("Shop"),
        )


def kennel(module, **settings):
    return Kennel({"PERSISTENCE_MODULE": module, "IS_SNAPSHOTTING_ENABLED": "y", **settings})


@pytest.fixture
def moved(memory, context):
    prefix = context.partition(".")[0]
    with kennel("rewind.eventsourcing", REWIND_SERVERS=memory.url, REWIND_CONTEXT_PREFIX=prefix) as application:
        yield application


@pytest.fixture
def on_postgresql(server, database, monkeypatch):
    database.execute("drop schema if exists pets cascade; create schema pets")
    monkeypatch.setenv("KENNEL_POSTGRES_SCHEMA", "pets")
    settings = {"DBNAME": "postgres", "HOST": str(server.directory), "USER": "test", "PASSWORD": "unused"}
    with kennel("eventsourcing.postgres", **{f"POSTGRES_{key}": value for key, value in settings.items()}) as old:
        yield old, server.url


@pytest.fixture
def on_sqlite(tmp_path):
    with kennel("eventsourcing.sqlite", SQLITE_DBNAME=str(tmp_path / "a.db")) as old:
        yield old, tmp_path / "a.db"


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("origin", ["on_postgresql", "on_sqlite"])
def test_eventsourcing_keeps_versions_snapshots_notification_ids_and_tracking(request, run, context, moved, origin):
    old, source = request.getfixturevalue(origin)
    assert "0 rows" in run(source, "--from", "eventsourcing")
    ids = old.fill()

    output = run(source, "--from", "eventsourcing")
    run(source, "--from", "eventsourcing", into=f"{context}.snapshots")

    assert moved.facts(ids) == old.facts(ids)
    assert f"6 rows in 2 streams, {3 if origin == 'on_postgresql' else 0} fillers" in output


def test_no_mark_is_set_if_the_source_has_changed(run, store, on_postgresql, before):
    old, source = on_postgresql
    old.fill()
    before("_import_rows", lambda: old.recorder.insert_tracking(Tracking("Shop", 22)))

    run(source, "--from", "eventsourcing", code=3)

    assert store.marks() == {}


def test_eventsourcing_refuses_rows_out_of_order_before_it_writes(run, store, database, on_postgresql):
    old, source = on_postgresql
    old.fill()
    database.execute("update pets.kennel_events set notification_id = 100 where notification_id = 3")

    assert "version 3 at a lower position than version 2" in run(source, "--from", "eventsourcing", code=1)
    assert not list(store.streams())


def test_a_snapshot_that_was_imported_without_its_version_is_skipped(store, context, moved):
    moved.save(dog := Dog())
    store.with_context(f"{context}.snapshots").append(str(dog.id), NewEvent("Snapshot", b"{}"))

    moved.take_snapshot(dog.id)

    assert moved.facts([dog.id])[:2] == ([(1, 0)], [1])


def test_emmett(run, store, server, database):
    database.execute((Path(__file__).parent / "emmett/rows.sql").read_text("utf-8"))

    run(server.url, "--from", "emmett")

    found = list(store.read_all())
    assert [(each.stream, each.version, each.type, json.loads(each.data)) for each in found] == [
        ("cart-1", 1, "Opened", {"path": "C:\\Zoë\n"}),
        ("cart-1", 2, "Added", {"price": 2.5}),
        ("cart-2", 1, "Opened", {}),
        ("cart-1", 3, "Confirmed", {}),
    ]
    assert {(str(each.id),) for each in found} == set(database.execute("select message_id from emt_messages"))
    assert (found[1].metadata["time"], "source_time" in found[1].metadata) == ("morning", True)


def test_message_db_and_an_empty_source(run, store, server, database):
    database.execute("""
        create schema message_store;
        create table message_store.messages (stream_name text, position bigint, global_position bigint, type text,
            data jsonb, time timestamp, metadata jsonb, id uuid)
    """)
    assert "no rows" in run(server.url, "--from", "message-db", code=1)
    database.execute("insert into message_store.messages values ('a', 0, 9, 'T', '[2.50]', '2021-03-01 12:00')")

    run(server.url, "--from", "message-db")

    (found,) = store.read("a")
    assert (found.data, found.metadata) == (b"[2.50]", {"time": "2021-03-01T12:00:00Z", "source_position": 9})


def test_marten_separates_tenants_omits_tombstones_and_asks_about_skipped_rows(run, store, server, database):
    database.execute("""
        create table mt_events (seq_id bigint, tenant_id varchar, type varchar, is_skipped bool, stream_id uuid,
            version bigint default 1, data jsonb default '{}', id uuid, "timestamp" timestamptz);
        insert into mt_events
        values (1, '*DEFAULT*', 'placed', false), (2, 'west', 'tombstone', false), (3, 'west', 'placed', true);
        update mt_events set stream_id = repeat('7', 32)::uuid
    """)

    assert "position 3: Marten's projections skip" in run(server.url, "--from", "marten", code=1)
    run(server.url, "--from", "marten", "--query", "select * from source")

    found = [(each.stream[:6], each.metadata["is_skipped"]) for each in store.read_all()]
    assert found == [("777777", False), ("west/7", True)]


def test_marten_takes_binary_events_from_their_own_column(run, store, server, database):
    database.execute("""
        create table mt_events as select n seq_id, n as version, '*DEFAULT*' tenant_id, 'a' stream_id, 'T' as type,
            null::uuid id, null "timestamp", data::jsonb, bdata
        from (values (1, '{"a": 1}', null), (2, '{}', decode(repeat('92', 40000), 'hex'))) rows (n, data, bdata)
    """)
    query = "select stream, version, type, data from source"

    assert "position 2: its data is binary" in run(server.url, "--from", "marten", "--query", query, code=1)
    run(server.url, "--from", "marten")

    found = [(each.data, "bdata" in each.metadata) for each in store.read("a")]
    assert found == [(b'{"a":1}', True), (b"\x92" * 40000, False)]


AXON_JDBC = """
    create table domainevententry as select n globalIndex, 'card' aggregateIdentifier, n - 1 sequenceNumber,
        'Card' as type, 'e' eventIdentifier, ''::bytea metaData, n::text::bytea payload, '1' payloadRevision,
        'T' payloadType, '2021-03-01T12:00:00Z' as timeStamp
    from generate_series(1, 2) n
"""
AXON_5 = """
    create table aggregate_event_entry as select n global_index, nullif(stream, '') aggregate_identifier,
        nullif(n - 1, 2) aggregate_sequence_number, 'Card' aggregate_type, 'e' identifier, 'T' as type, '1' as version,
        lo_from_bytea(0, '') metadata, lo_from_bytea(0, n::text::bytea) payload, '2021-03-01T12:00:00Z' as timestamp
    from (values (1, 'card'), (2, 'card'), (3, '')) rows (n, stream)
"""


@pytest.mark.parametrize(("table", "others"), [(AXON_JDBC, []), (AXON_5, [("e", 1, b"3")])], ids=["jdbc", "5"])
def test_axon_finds_the_tables_of_its_other_engines(run, store, server, database, table, others):
    database.execute(f"create table domain_event_entry (); {table}")

    run(server.url, "--from", "axon")

    found = [(each.stream, each.version, each.data) for each in store.read_all()]
    assert found == [("card", 1, b"1"), ("card", 2, b"2"), *others]


def test_axon_leaves_no_second_table_behind_unasked(run, server, database):
    database.execute(f"{AXON_JDBC}; {AXON_5}")

    assert "domainevententry and aggregate_event_entry have events" in run(server.url, "--from", "axon", code=1)


def test_the_newest_rows_of_axon_are_found_by_the_index(server, database):
    database.execute(f"{AXON_5}; create index on aggregate_event_entry (global_index)")

    with closing(PostgreSQL(server.url, must_be_primary=True)) as source:
        query = select(source, Plan("axon"), "default").query

    database.execute("set enable_seqscan = off")
    assert "Index Cond" in str(database.execute(f"explain select * from ({query}) q where position >= 3").fetchall())  # noqa: S608


def test_rails_numbers_a_stream_by_its_links(run, store, server, database):
    database.execute("""
        create table event_store_events as select id, id event_id, event_type, '{}' as data, null metadata,
            now() created_at, null valid_at from (values (1, 'Paid'), (2, 'Placed')) rows (id, event_type);
        create table event_store_events_in_streams as select id, 3 - id event_id, 'order' stream
            from generate_series(1, 2) id
    """)

    run(server.url, "--from", "rails")

    assert [each.type for each in store.read("order")] == ["Placed", "Paid"]


@pytest.mark.parametrize("stored", ["lo_from_bytea(0, {})", "{}"])
def test_axon_goes_by_sequence_numbers(run, store, server, database, stored):
    payload = stored.format("convert_to('<e>\\' || sequence_number, 'UTF8')")
    database.execute(f"""
        create table domain_event_entry as select *, 'card' aggregate_identifier, 'T' payload_type, 'Card' as type,
            '1' payload_revision, 'e' event_identifier, '2021-03-01T12:00:00Z' time_stamp,
            {payload} payload, {payload} meta_data
        from (values (1, 0), (51, 1), (2, 2)) reserved (global_index, sequence_number)
    """)  # noqa: S608

    run(server.url, "--from", "axon")

    found = [(each.data.decode(), each.metadata["source_metadata"]) for each in store.read("card")]
    assert found == [(f"<e>\\{each}",) * 2 for each in range(3)]


def test_rails_stores_each_event_once_and_keeps_its_links(run, store, server, database):
    database.execute("""
        create table event_store_events as select id, id event_id, 'T' event_type, '--- {}'::bytea as data,
            null metadata, now() created_at, null valid_at from generate_series(1, 2) id;
        create table event_store_events_in_streams as select id, 1 event_id, ('s' || id)::varchar stream
            from generate_series(10, 43) id
    """)

    run(server.url, "--from", "rails")

    linked, alone = store.read_all()
    assert (linked.stream, len(linked.tags), linked.metadata["further_links"]) == ("s10", 32, ["s43"])
    assert (alone.stream, alone.data) == ("all", b"--- {}")
