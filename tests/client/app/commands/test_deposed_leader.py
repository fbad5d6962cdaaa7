"""Commands stay linearizable while a deposed leader answers all reads that need no confirmation."""

from types import SimpleNamespace

import pytest
from app_examples.domain import CODEC, Added, RefusedError, add, append, commands_on, count, refuse
from node_cores.cluster import Cluster
from node_cores.served import served

import rewind
from rewind import EventsDeleted, Match, WrongExpectedVersion
from rewind.app import Commands, Erased
from rewind.core.core import Core

pytestmark = pytest.mark.xdist_group(__name__)  # The tests share one election.

STREAMS = 30
BOTH = [Added(0), Added(1)]


@pytest.fixture(scope="module")
def deposed():
    """Return a store, and streams whose first event is the last that the deposed leader knows."""
    cluster, streams, pinned = Cluster(3, partitions=1), [f"{{k}}{number:02}" for number in range(STREAMS)], []
    with (
        served(cluster) as lock,
        rewind.connect(cluster.hosts[0].address) as store,
        pytest.MonkeyPatch.context() as patch,
    ):
        store.append_many([(stream, [CODEC.encode(Added(0))], 0) for stream in streams])
        with lock:
            cluster.until(lambda: all(host.state.map.level == cluster.level for host in cluster.hosts))
            old = cluster.leader(1)
            patch.setattr(old.core, "tick", lambda: None)  # Without timers, it never finds out.
            for host in cluster.hosts:
                cluster.cut(old, host)
            cluster.until(lambda: cluster.leader(1) is not old)
        submit = Core.request

        def misdirect(core, request, now_us):
            if not getattr(request.make(0, 0), "fresh", True):
                request.node_id = old.node_id
                pinned.append(request)
            submit(core, request, now_us)

        patch.setattr(Core, "request", misdirect)
        yield SimpleNamespace(store=store, streams=streams, pinned=pinned)
        assert old.state.replicas[1].leading


@pytest.fixture
def store(deposed):
    return deposed.store


@pytest.fixture
def stream(deposed):
    """Return a stream with two events, and make sure that the test asks the leader that lacks the second."""
    stream = deposed.streams.pop()
    append(deposed.store, stream, 1)
    deposed.pinned.clear()
    yield stream
    assert deposed.pinned


@pytest.fixture(params=["stream", "query"])
def execute(request, store, stream):
    def execute(decide, commands=None, **options):
        commands = commands or commands_on(store)
        if request.param == "stream":
            return commands.execute(stream, decide, **options)
        return commands.execute_query(Match(types=["Added"]), stream, decide, prefix=stream, **options)

    return execute


def test_only_reads_at_the_leader_are_stale(store, stream):
    assert store.version(stream, consistency="leader") == 1
    assert len(list(store.read(stream, consistency="leader"))) == 1
    assert len(list(store.read_all(prefix=stream, consistency="leader"))) == 1
    assert store.version(stream) == 2
    assert commands_on(store).load(stream).state == BOTH


def test_a_result_comes_from_the_newest_state(execute):
    assert execute(count).state == [*BOTH, Added(2)]


def test_a_refusal_comes_from_the_newest_state(execute):
    with pytest.raises(RefusedError) as caught:
        execute(refuse)

    assert caught.value.args == (BOTH,)


def test_refusals_in_a_row_come_from_the_newest_state(execute, store):
    commands = commands_on(store, cache_bytes=0)

    for _ in range(4):
        with pytest.raises(RefusedError) as caught:
            execute(refuse, commands)

        assert caught.value.args == (BOTH,)


def test_a_no_op_comes_from_the_newest_state(execute):
    assert execute(add()).state == BOTH


def test_a_repeated_command_has_its_first_outcome(execute):
    first = execute(count, id="a")

    assert execute(count, id="a") == execute(refuse, id="a") == first


def test_an_erased_event_no_longer_fails_the_fold(execute, store, stream):
    commands = Commands(store, CODEC, int, lambda state, event: refuse() if event == Added(0) else state)
    store.erase(stream, [1], rewind.ANY)

    assert execute(add(5), commands).events == (Added(5),)


def test_an_expected_version_is_compared_with_the_newest(store, stream):
    with pytest.raises(WrongExpectedVersion):
        commands_on(store).execute(stream, add(), expected=1)

    assert commands_on(store).execute(stream, count, expected=2).version == 3


def test_a_gap_is_found(store, stream):
    store.truncate_stream(stream, before=2)

    with pytest.raises(EventsDeleted):
        commands_on(store).execute(stream, add())


def test_several_streams_are_confirmed(store, stream):
    outcomes = commands_on(store).execute_many([stream, "{k}new"], add())

    assert [outcome.state for outcome in outcomes] == [BOTH, []]


def test_erased_data_does_not_return_to_a_cache_that_knows_its_tombstone(store, stream, monkeypatch):
    monkeypatch.setattr("rewind.app.commands.entries.LEASE_S", 0)
    commands = commands_on(store)
    store.erase(stream, [1], rewind.ANY)

    for _ in range(2):
        assert isinstance(commands.execute(stream, add()).state[0], Erased)
