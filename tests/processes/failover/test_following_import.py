"""`rewind import --follow` beside writers that commit late and roll back, while a node dies and PostgreSQL restarts."""

import random
import signal
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import psycopg
import pytest
from fork_server import python_with
from postgresql import postgresql_server
from waiting import until

import rewind

pytestmark = pytest.mark.processes

PROGRAM = "from rewind.cli import main; main()"
HIGHEST_POSITION_AS_CURSOR = """
from rewind.cli.moving.source_reader import SourceReader
differing = SourceReader._differing
SourceReader._differing = lambda self, first: differing(self, max(self._imported) + 1)
"""
TABLE = """
    create table events (stream text, version int, type text default 'T', id uuid default gen_random_uuid(),
        position bigint generated always as identity (increment 1024) primary key, unique (stream, version))
"""
INSERT = "insert into events select %(name)s::text, count(*) + 1 from events where stream = %(name)s"


def write(url, seed, stop):
    draw = random.Random(seed)
    while not stop.wait(0.05):
        with suppress(psycopg.OperationalError), psycopg.connect(url) as connection:
            while not stop.is_set():
                connection.execute(INSERT, {"name": f"writer-{seed}-{draw.randrange(20)}"})
                stop.wait(draw.choice([0.02] * 20 + [1]))
                draw.choice([connection.commit] * 5 + [connection.rollback])()


@pytest.mark.parametrize("bug", ["", HIGHEST_POSITION_AS_CURSOR], ids=["as shipped", "planted"])
def test_each_row_arrives_once(cluster, bug):
    def execute(statement, parameters=None):
        with psycopg.connect(server.url) as connection:
            cursor = connection.execute(statement, parameters)
            return cursor.description and cursor.fetchall()

    def await_row(name):
        execute(INSERT, {"name": name})
        until(lambda: follower.poll() is not None or store.version(name), f"the row {name!r} has arrived")

    with ExitStack() as stack:
        server = stack.enter_context(postgresql_server())
        store = stack.enter_context(rewind.connect(cluster.url, timeout=60))
        execute(TABLE)
        execute(INSERT, {"name": "first"})
        # The planted bug would otherwise end the import early, at a stream's missing version.
        planted = bug and bug + "from rewind.cli.moving import move; move.refuse = lambda *_: None\n"
        words = "--servers", cluster.servers, "import", server.url, "--query", "select * from events", "--follow"
        command = [*python_with("rewind"), "-c", planted + PROGRAM, *words]
        follower = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(follower.kill)
        pool, stop = stack.enter_context(ThreadPoolExecutor(4)), threading.Event()
        stack.callback(stop.set)
        writers = [pool.submit(write, server.url, seed, stop) for seed in range(4)]
        assert follower.stdout.readline().startswith("following")

        cluster.leader(1).process.kill()
        await_row("after the kill")
        server.control("restart", "-m", "immediate")
        with psycopg.connect(server.url) as late:
            late.execute(INSERT, {"name": "late"})
            for number in range(4):
                await_row(f"overtaking-{number}")
        stop.set()
        for writer in writers:
            writer.result()
        follower.send_signal(signal.SIGINT)

        assert follower.communicate()[0].splitlines()[-1].startswith("verified")
        rows = Counter(execute("select stream, version, id from events"))
        events = Counter((each.stream, each.version, each.id) for each in store.read_all())
        assert events < rows if bug else events == rows
        assert {stream[:8] for stream, _, _ in rows} >= {f"writer-{seed}" for seed in range(4)}
