"""A projection that starts from its stored checkpoint notices lost events, and takes nothing else for a loss."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import psycopg
import pytest
from app_examples.domain import CODEC, WAIT_S, append, commands_on, ring
from fork_server import python_with
from postgresql import postgresql_server
from real_nodes.keyed_cluster import command
from real_nodes.last_release import last_release
from real_nodes.runbook import put_back, take_snapshot
from waiting import until

import rewind
from rewind.app import Memory, Projection, Timer, Timers
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

SUPPORT = Path(__file__).parents[2] / "support"


class Application:
    """Writes numbers, and starts read models of all of them and of the even ones, each in three databases."""

    def __init__(self, folder, postgresql):
        self.folder, self.postgresql, self.count = folder, postgresql, 0

    def write(self, cluster, count=8):
        with rewind.connect(cluster.url, timeout=WAIT_S) as store:
            for n in range(self.count, self.count + count):  # Each partition ends with an event that one filter skips.
                append(store, f"{'odd' if n % 2 else 'even'}{{{n // 2}}}", n)
        self.count += count

    def project(self, cluster, how, *source):
        python = [sys.executable, "-P"] if source else python_with("rewind")
        program = [*python, "-m", "app_examples.read_models", cluster.url, self.folder, self.postgresql, how]
        path = os.pathsep.join(map(str, [*source, SUPPORT]))
        first, *others = json.loads(subprocess.check_output(program, env=os.environ | {"PYTHONPATH": path}))
        assert others == [first] * 2
        return first

    def goes_on(self, cluster, how="catch_up", *source):
        self.write(cluster)
        return self.project(cluster, how, *source) == [[*range(self.count)], [*range(0, self.count, 2)]]


@pytest.fixture
def application(tmp_path):
    with postgresql_server() as server:
        yield Application(tmp_path, server.url)


def test_after_a_revert_each_start_fails_until_the_read_model_is_rebuilt(make_cluster, application):
    cluster = make_cluster(1, partitions=2).serve()
    take_snapshot(cluster, cluster.nodes[0])
    assert application.goes_on(cluster)
    put_back(cluster, cluster.nodes[0])
    application.write(cluster.serve(), 40)

    assert application.project(cluster, "run") == application.project(cluster, "catch_up") == ["EventsLost"] * 2
    assert application.project(cluster, "rebuild") == [[*range(8, 48)], [*range(8, 48, 2)]]


def test_after_a_revert_timers_rebuild_their_index_and_a_memory_is_refused(make_cluster, tmp_path):
    cluster, memory, at = make_cluster(1, partitions=1).serve(), Memory(list), datetime(2999, 1, 1, tzinfo=UTC)

    def pending_after_setting(store, *streams):
        for stream in streams:
            commands_on(store).execute(stream, lambda _: [Timer("t", at)])
        return [
            each.stream for each in Timers(commands_on(store), {"t": ring}, tmp_path / "index", prefix="").pending()
        ]

    take_snapshot(cluster, cluster.nodes[0])
    with rewind.connect(cluster.url, timeout=WAIT_S) as store:
        pending_after_setting(store, "lost")
        Projection(store, "p", CODEC, memory, print).catch_up()
    put_back(cluster, cluster.nodes[0])

    with rewind.connect(cluster.serve().url, timeout=WAIT_S) as store:
        assert pending_after_setting(store, "a", "b") == ["a", "b"]
        with pytest.raises(rewind.EventsLost):
            Projection(store, "p", CODEC, memory, print).catch_up()


def test_catching_up_notices_the_loss_of_events_that_its_filter_has_skipped(make_cluster):
    cluster, memory = make_cluster(1, partitions=1).serve(), Memory(list)

    def catch_up_after(stream):
        with rewind.connect(cluster.url, timeout=WAIT_S) as store:
            append(store, stream, 1, 2)
            Projection(store, "p", CODEC, memory, print, prefix="wanted").catch_up()

    take_snapshot(cluster, cluster.nodes[0])
    catch_up_after("other")
    put_back(cluster, cluster.nodes[0])
    cluster.serve()

    with pytest.raises(rewind.EventsLost):
        catch_up_after("wanted")


def test_it_goes_on_after_deletions_compaction_retention_and_a_failover(make_cluster, application):
    cluster = make_cluster(partitions=2).serve()
    assert application.goes_on(cluster, "run")
    with rewind.connect(cluster.url, timeout=WAIT_S) as store:

        def delete_all():
            for stream in {event.stream for event in store.read_all(types=["Added"])}:
                store.delete_stream(stream, rewind.ANY)

        for event in list(store.read_all()):
            store.erase(event.stream, [1])
        assert application.goes_on(cluster)
        delete_all()
        assert application.goes_on(cluster, "run")
        delete_all()
        until(lambda: all(each.stage == "defrag" for each in store.deletions().waiting))
        assert application.goes_on(cluster)
        store.set_retention("default", max_events=1)
        for stream in {store.partition_of(f"s{n}"): f"s{n}" for n in range(20)}.values():
            store.append(stream, rewind.NewEvent("$timers", b"{}"))
        until(lambda: not list(store.read_all(types=["Added"], skip_expired=True)))
        store.set_retention("default", max_events=1000)
        assert application.goes_on(cluster, "run")
    cluster.kill(cluster.leader(1))
    assert application.goes_on(cluster)


@pytest.mark.parametrize("split", [[], ["--split", "4"]])
def test_it_goes_on_after_a_standbys_promotion(make_cluster, application, tmp_path, split):
    old, new = make_cluster(1, partitions=2).serve(), make_cluster(1, partitions=None, name="new")
    assert application.goes_on(old, "run")
    (backups := tmp_path / "backups").mkdir()
    assert command("--servers", old.servers, "--timeout", WAIT_S, "backup", "run", backups).code == 0
    restore = [*PROGRAM, "restore", backups, *split, *new._flags(new.nodes[0])]
    with subprocess.Popen([*restore, "--follow", "--json"], stdout=subprocess.PIPE) as standby:
        assert standby.stdout.readline()
        standby.terminate()
    subprocess.run(restore, check=True)

    assert application.project(new.serve(), "catch_up")[0] == [*range(8)]  # It commits without an event.
    assert application.goes_on(new, "run")
    assert application.goes_on(new)


@pytest.mark.parametrize("split", [[], ["--split", "4"]])
def test_parallel_runners_go_on_after_a_restore(make_cluster, application, tmp_path, split):
    def insert(tx, value, _):
        tx.execute("INSERT INTO numbers VALUES (%s)", [value.n])

    def numbers_in(cluster):
        with rewind.connect(cluster.url, timeout=WAIT_S) as store:
            view = partial(Projection, store, "p", CODEC, begin, insert, ordered=False, parallel=True, batch=2)
            with view() as one, view():
                application.write(cluster)
                until(lambda: not one.lag())
        with begin() as tx:
            return sorted(n for (n,) in tx.execute("SELECT n FROM numbers"))

    old, new = make_cluster(1, partitions=2).serve(), make_cluster(1, partitions=None, name="new")
    with (begin := partial(psycopg.connect, application.postgresql))() as tx:
        tx.execute("CREATE TABLE numbers (n int)")
    assert numbers_in(old) == [*range(8)]
    application.write(old)
    (backups := tmp_path / "backups").mkdir()
    assert command("--servers", old.servers, "--timeout", WAIT_S, "backup", "run", backups).code == 0
    subprocess.run([*PROGRAM, "restore", backups, *split, *new._flags(new.nodes[0])], check=True)

    assert numbers_in(new.serve()) == [*range(24)]


def test_it_takes_turns_with_a_runner_of_the_last_release(make_cluster, application, tmp_path):
    cluster = make_cluster(1, partitions=2).serve()
    last_release(source := tmp_path / "release")

    for how in "run", "catch_up":
        assert application.goes_on(cluster, how, source)
        assert application.goes_on(cluster, how)
