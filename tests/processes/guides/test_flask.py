"""The page on Flask, gunicorn and Celery, run with those programs. Celery's broker is an SQLite file."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection

import psutil
import pytest
from app_examples.domain import WAIT_S
from manual import block, block_files
from waiting import until

import rewind
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.processes

GUNICORN, CELERY = (each.split() for each in block("flask-start").splitlines())
EVENTS = 300
# A task whose time limit ends at any point of its commands and loads, with a codec that skips what it cannot read.
# And the process that first gets the task of one order is killed.
LIMITED = f"""
import os
import threading

from billiard.util import set_pdeathsig
from celery.exceptions import SoftTimeLimitExceeded
from celery.signals import task_prerun, worker_process_init
from kombu.transport.sqlalchemy import Channel

# With an SQL broker, a thread of Celery puts a killed process's task back through the main thread's session. That ends
# Celery if the main thread is polling then. So each thread gets its own.
session_of = cache(lambda channel, thread: channel._open()[1]())
Channel.session = property(lambda channel: session_of(channel, threading.get_ident()))


# Another thread forks the killed process's replacement, and Linux kills that when the thread ends.
# If it holds the lock of Celery's queue then, the shutdown hangs, with or without Rewind.
@worker_process_init.connect
def outlive_the_forking_thread(**_):
    set_pdeathsig(0)


@task_prerun.connect
def die_once(args, **_):
    if args and args[0] == "order-3" and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)


@cache
def counters():
    return Commands(store(), Codec(Changed, repair={{Changed: lambda _: None}}), int, lambda n, _: n + 1, cache_bytes=0)


@tasks.task(soft_time_limit=0.3)
def limited():
    try:
        for _ in range(2000):
            assert counters().execute("long", lambda n: [], timeout={WAIT_S}).state == {EVENTS}
    except SoftTimeLimitExceeded:
        return counters().load("long", timeout={WAIT_S}).state


@web.post("/limited")
def start_limited():
    return limited.delay().id
"""


@pytest.fixture
def folder(tmp_path):
    for name, text in block_files("flask-shop", "flask-gunicorn").items():
        (tmp_path / name).write_text(text + LIMITED * (name == "shop.py"))
    return tmp_path


@contextmanager
def running(command, folder, url):
    """Yield a process and a function that returns its log."""
    log = folder / f"{command[0]}.log"
    variables = {"REWIND_SERVERS": url, "CELERY_BROKER_URL": f"sqla+sqlite:///{folder}/broker.db"}
    variables |= dict.fromkeys(["HOME", "TMPDIR", "XDG_RUNTIME_DIR"], str(folder))
    with log.open("w") as file:
        process = subprocess.Popen(
            [sys.executable, "-m", *command], cwd=folder, env=os.environ | variables, stdout=file, stderr=file
        )
    try:
        yield process, log.read_text
    finally:
        if process.poll() is None:
            for each in [*psutil.Process(process.pid).children(), process]:
                each.kill()
        process.wait()


def post(port, path):
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request("POST", path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def test_an_order_is_shipped_once_and_neither_a_kill_nor_a_time_limit_does_harm(folder):
    def limited_results():
        return re.findall(r"shop\.limited\S+ (?:succeeded in \S+|raised unexpected:) (\w+)", celery_log())

    with MemoryCluster(partitions=2) as cluster, rewind.connect(cluster.url) as store, ExitStack() as stack:
        store.append("long", [rewind.NewEvent("Changed", b'{"status":""}') for _ in range(EVENTS)])
        celery, celery_log = stack.enter_context(running([*CELERY, "-c2", "-linfo"], folder, cluster.url))
        until(lambda: "ready." in celery_log())
        gunicorn, log = stack.enter_context(running([*GUNICORN, "--preload", "-b127.0.0.1:0"], folder, cluster.url))
        until(lambda: [len(each.members) for each in store.groups() and [store.group_status("shipping")]] == [2])
        until(lambda: len(store.group_status("shipping").partitions) == 2)  # The group has stored its start.
        port = int(re.search(r"Listening at: \S+:(\d+)", log())[1])

        answers = [post(port, f"/orders/{number}") for number in range(4)]
        until(lambda: all(store.version(f"order-{number}") == 2 for number in range(4)))
        store.reset_group("shipping", None)
        until(lambda: len(re.findall(r"shop\.ship\S+ succeeded", celery_log())) >= 8)
        for _ in range(6):
            post(port, "/limited")
        until(lambda: len(limited_results()) == 6)
        for process in gunicorn, celery:
            process.terminate()

        assert (gunicorn.wait(WAIT_S), celery.wait(WAIT_S), "Traceback" in log()) == (0, 0, False), log()
        assert (answers, store.group_status("shipping").members) == (["placed"] * 4, ())
        assert [store.version(f"order-{number}") for number in range(4)] == [2] * 4
        assert (folder / "killed").exists()
        # On a busy machine, a limit may end before its task has begun.
        assert {*limited_results()} - {"SoftTimeLimitExceeded"} == {str(EVENTS)}
