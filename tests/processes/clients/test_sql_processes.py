"""SQL and the Parquet copy with real processes: signals, terminals, a killed leader, and a split."""

import fcntl
import os
import pty
import signal
import subprocess
import sys
import termios
from contextlib import ExitStack

import duckdb
import pyarrow.parquet as pq
import pytest
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind import NewEvent, arrow
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.processes

ENDLESS = "from range(1000000000000000)"


@pytest.fixture
def node():
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        store.append("a", [NewEvent("T", b"1")] * 1234)
        yield cluster


@pytest.fixture
def start(node, tmp_path):
    """Return a function that starts a query, whose calls to the node never time out."""
    with ExitStack() as stack:

        def start_query(query, stderr=subprocess.PIPE):
            process = subprocess.Popen(
                [sys.executable, "-m", "rewind", "--servers", node.url, "--timeout", "3000", "sql", "--csv", query],
                stdout=subprocess.PIPE,
                stderr=stderr,
                cwd=tmp_path,
                env={**os.environ, "TMPDIR": str(tmp_path), "TERM": "xterm"},
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 - shells may ignore it
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start_query


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_a_query_whose_pipe_is_full_and_leaves_no_files(start, tmp_path, number):
    process = start(f"select repeat('x', 5000) {ENDLESS}")
    until(lambda: any(fcntl.ioctl(process.stdout, termios.FIONREAD, bytes(4))), "nothing is printed")

    process.send_signal(number)

    assert (process.wait(WAIT_MAX_S), list(tmp_path.iterdir())) == (130, [])


def test_a_closed_pipe_ends_a_query_quietly(start):
    process = start(ENDLESS)

    process.stdout.close()

    assert (process.wait(WAIT_MAX_S), process.stderr.read()) == (1, b"")


def test_a_terminal_shows_progress_and_ctrl_c_ends_a_scan_that_gets_no_answer(start, node, tmp_path):
    screen, terminal = pty.openpty()
    process = start("from events; copy (select 1) to 'begun.csv';" + "select max(data) from events;" * 2000, terminal)
    os.close(terminal)
    until((tmp_path / "begun.csv").exists, "the query does not begin")

    with node.unavailable(), os.fdopen(screen, "rb", buffering=0) as output:
        shown = b""
        while b"events read; to read fewer, give --stream" not in shown:
            shown += output.read(1000)
        process.send_signal(signal.SIGINT)

        assert (process.wait(WAIT_MAX_S), process.stdout.read()) == (130, b"")


def test_a_leader_that_is_killed_during_a_self_join_does_not_change_the_answer(cluster, monkeypatch):
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store, duckdb.connect() as database:
        for _ in range(20):
            partition = store.append("a", [NewEvent("T", b"1" * 200)] * 1000).partition
        database.register("events", arrow.EventTable(store))
        leaders, record_batch = [cluster.leader(partition)], arrow._record_batch

        def with_a_kill(events):
            if leaders:
                cluster.kill(leaders.pop())
                store.append("a", NewEvent("Late", b"1"))
            return record_batch(events)

        monkeypatch.setattr(arrow, "_record_batch", with_a_kill)
        found = database.execute("select count(*), sum(version) from events a join events b using (version)").fetchall()

    assert (found, leaders) == ([(20_000, sum(range(20_001)))], [])


def test_a_copy_continues_after_a_split_unless_it_is_ahead_of_the_backup(make_cluster, tmp_path):
    def export(cluster, name):
        return command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, "export", "--parquet", tmp_path / name)

    (repository := tmp_path / "repository").mkdir()
    old = make_cluster(1, 2, "old").serve()
    with rewind.connect(old.url, timeout=WAIT_MAX_S) as store:
        for number in range(20):
            store.append(f"s-{number % 10}", NewEvent("T", b"%d" % number))
            if number == 12:
                assert export(old, "copy").code == 0
        assert command("--servers", old.servers, "--timeout", WAIT_MAX_S, "backup", "run", repository).code == 0
        store.append("lost", NewEvent("T", b"0"))
        assert export(old, "ahead").code == 0
    old.stop()
    new = make_cluster(1, 4, "new")
    restore = ["restore", repository, "--split", "2", "--data-dir", new.nodes[0].directory]
    subprocess.run([sys.executable, "-m", "rewind_node", *restore], check=True)

    with rewind.connect(new.serve().url, timeout=WAIT_MAX_S) as store:
        store.erase("s-1", [1])
        continued, stale = export(new, "copy"), export(new, "ahead")
        stored = sorted((event.timestamp, event.stream, event.data.decode() or None) for event in store.read_all())

    assert (continued.code, stale.code, "export into a new directory" in stale.err) == (0, 1, True)
    assert export(new, "anew").code == 0
    for name in "copy", "anew":
        rows = pq.read_table(tmp_path / name, columns=["timestamp", "stream", "data"]).to_pylist()
        assert sorted(tuple(row.values()) for row in rows) == stored
    assert "lost" in pq.read_table(tmp_path / "ahead", columns=["stream"])["stream"].to_pylist()
