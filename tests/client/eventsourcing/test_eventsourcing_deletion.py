"""`rewind.eventsourcing` after a deletion: only the aggregate that has lost events fails, and no copy reveals them."""

from itertools import islice, product
from uuid import uuid4

import pytest
from eventsourcing.application import AggregateNotFoundError, Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import DataError, IntegrityError
from eventsourcing.system import Follower, NotificationLogReader
from eventsourcing.utils import get_topic

import rewind
from rewind.eventsourcing import forget, snapshots

DELETIONS = [("erase", [[1]]), ("erase", [rewind.ALL]), ("truncate_stream", [3]), ("delete_stream", [])]


class Person(Aggregate):
    def __init__(self, name):
        self.name = name

    @event("Visited")
    def visit(self):
        pass


class PersonFromZero(Person):
    INITIAL_VERSION = 0


class Club(Application):
    is_snapshotting_enabled = True

    def admit(self, name, kind=Person):
        """Save a person with four events, and snapshots of the last three."""
        person = kind(name)
        for _ in range(3):
            person.visit()
            self.save(person)
            self.take_snapshot(person.id)
        return person


class Register(Follower):
    def policy(self, domain_event, processing_event):
        pass


@pytest.fixture
def env(url):
    return {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": url, "REWIND_CONTEXT_PREFIX": uuid4().hex}


@pytest.fixture
def club(env):
    with Club(env | {"AGGREGATE_CACHE_MAXSIZE": "10"}) as club:
        yield club


def delete(recorder, person, call, arguments):
    with recorder.datastore as store:
        getattr(store, call)(str(person.id), *arguments)


def stored(recorder):
    with recorder.datastore as store:
        return b"".join(each.data for each in store.read_all())


@pytest.mark.parametrize(("deletion", "left"), list(zip(DELETIONS, ([2, 3, 4], [], [3, 4], []), strict=True)))
def test_logs_subscriptions_and_followers_continue_past_a_deletion(env, club, deletion, left):
    ada, _ = club.admit("Ada"), club.admit("Bob")
    delete(club.recorder, ada, *deletion)
    club.admit("Cy")
    forget(club, club.admit("Di").id)
    ids = [*left, 5, 6, 7, 8, 10, 11, 12, 13]
    topics = [get_topic(Person.Created), get_topic(Person.Visited)]

    for start, limit, stop, wanted in product((1, 8, 13), (1, 3), (None, 9), ((), topics)):
        found = club.recorder.select_notifications(start, limit, stop, wanted)
        assert [each.id for each in found] == [each for each in ids if start <= each <= (stop or 99)][:limit]
    assert [each.id for each in NotificationLogReader(club.notification_log, 2).read(start=1)] == ids
    with club.recorder.subscribe() as subscription:
        assert [each.id for each in islice(subscription, len(ids))] == ids
    with Register(env) as register:
        register.follow(club.name, club.notification_log)
        register.pull_and_process(club.name)
        assert register.recorder.max_tracking_id(club.name) == club.recorder.max_notification_id() == 13


@pytest.mark.parametrize("kind", [Person, PersonFromZero])
@pytest.mark.parametrize("deletion", DELETIONS)
def test_an_aggregate_that_has_lost_events_comes_from_no_snapshot_or_cache(club, deletion, kind):
    ada, bob = club.admit("Ada", kind), club.admit("Bob")
    [snapshot] = club.snapshots.get(ada.id, limit=1)

    delete(club.recorder, ada, *deletion)

    for version in (snapshot.originator_version, None):
        with pytest.raises(DataError, match=f"{ada.id}' were deleted or erased"):
            club.repository.get(ada.id, version=version)
    with pytest.raises(DataError):
        club.snapshots.put([snapshot])
    ada.visit()
    with pytest.raises((DataError, IntegrityError)):
        club.save(ada)
    assert (b'"Ada"' in stored(club.snapshots.recorder)) == (deletion[0] == "truncate_stream")
    assert club.repository.get(bob.id, version=2).name == "Bob"


@pytest.mark.parametrize("kind", [Person, PersonFromZero])
def test_no_range_of_an_imported_aggregate_hides_a_truncation(env, club, kind):
    ada, bob = club.admit("Ada", kind), club.admit("Bob", kind)
    delete(club.recorder, ada, "truncate_stream", [2])
    delete(club.recorder, ada, "erase", [[4]])
    delete(club.recorder, bob, "erase", [[4]])

    with Club(env | {"REWIND_CONTEXT_PREFIX": uuid4().hex}) as copy:
        with club.recorder.datastore as source, copy.recorder.datastore as target:
            for each in list(source.read_all(after=None)):  # as `rewind import` writes them
                metadata = each.metadata | {"time": each.time.isoformat()}
                target.append(each.stream, rewind.NewEvent(each.type, each.data, each.id, metadata))

        for bounds in ({"lte": 1}, {"limit": 1}, {"lte": 1, "desc": True, "limit": 1}, {"gt": 9, "lte": 10}):
            with pytest.raises(DataError, match=f"{ada.id}' were deleted or erased"):
                copy.recorder.select_events(ada.id, **bounds)
            assert copy.recorder.select_events(bob.id, **bounds) == club.recorder.select_events(bob.id, **bounds)


@pytest.mark.parametrize("deletion", DELETIONS)
def test_an_aggregate_survives_the_deletion_of_its_snapshots(club, deletion):
    ada = club.admit("Ada")

    delete(club.snapshots.recorder, ada, *deletion)

    assert [club.repository.get(ada.id, version=version).name for version in (2, 4)] == ["Ada", "Ada"]
    ada.visit()
    club.save(ada)
    club.take_snapshot(ada.id)
    assert next(club.snapshots.get(ada.id, desc=True, limit=1)).originator_version == 5


def test_forget_erases_events_snapshots_and_a_cache_that_never_asks(env):
    with Club(env | {"AGGREGATE_CACHE_MAXSIZE": "10", "AGGREGATE_CACHE_FASTFORWARD": "n"}) as club:
        ada = club.admit("Ada")

        assert forget(club, str(ada.id)) < forget(club, str(ada.id))

        assert b'"Ada"' not in stored(club.recorder) + stored(club.snapshots.recorder)
        with pytest.raises(DataError):
            club.repository.get(ada.id)
        with pytest.raises(AggregateNotFoundError):
            forget(club, uuid4())


def test_forget_clears_the_cache_of_an_aggregate_that_has_expired(env, memory):
    with Club(env | {"AGGREGATE_CACHE_MAXSIZE": "10", "AGGREGATE_CACHE_FASTFORWARD": "n"}) as club:
        ada = Person("Ada")
        club.save(ada)
        club.repository.get(ada.id)
        club.admit("Bob")
        with club.recorder.datastore as store:
            store.set_retention(club.recorder.datastore.context, max_events=3)
            memory.expire()

        with pytest.raises(AggregateNotFoundError, match="expired"):
            forget(club, ada.id)

        with pytest.raises(DataError):
            club.repository.get(ada.id)


def test_a_snapshot_that_races_with_forget_is_erased_too(club, monkeypatch):
    ada, insert = club.admit("Ada"), snapshots._insert
    monkeypatch.setattr(snapshots, "_insert", lambda *arguments: (forget(club, ada.id), insert(*arguments)))

    club.take_snapshot(ada.id, version=1)

    assert b'"Ada"' not in stored(club.snapshots.recorder)


@pytest.mark.parametrize("kind", [Person, PersonFromZero])
def test_a_snapshot_of_lost_events_is_ignored_and_can_be_taken_again(env, kind):
    with Club(env) as club, club.recorder.datastore as store:
        lost = club.admit("Ada", kind)
        store.delete_context(club.recorder.datastore.context)

    with Club(env) as club:
        with pytest.raises(AggregateNotFoundError):
            club.repository.get(lost.id)
        person = kind._create(kind.Created, id=lost.id, name="Bob")
        for _ in range(3):
            person.visit()
        club.save(person)
        assert club.repository.get(lost.id).name == "Bob"
        club.take_snapshot(lost.id)

        assert [each.state["name"] for each in club.snapshots.get(lost.id)] == ["Bob"]
