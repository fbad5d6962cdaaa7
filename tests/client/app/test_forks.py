"""A fork leaves the parent's store and workers alone, and the child uses its own store, also under gevent."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PYTHONS_OWN_WARNING = "ignore:This process:DeprecationWarning"  # about any fork beside threads
PRELUDE = """
import sys
if sys.argv[2] == "gevent":
    import gevent.monkey
    gevent.monkey.patch_all()
import functools, gc, logging, os, threading, time, rewind
from datetime import timedelta
from app_examples.domain import *
from rewind.app import Memory, Reactor, Timer
from waiting import until
from werkzeug.local import LocalProxy

logging.getLogger("rewind.app").setLevel(logging.CRITICAL)
store_of = functools.cache(lambda pid: rewind.connect(sys.argv[1], timeout=WAIT_S))
store = LocalProxy(lambda: store_of(os.getpid()))

def in_child(work):
    if not (child := os.fork()):
        work()
        store.close()
        sys.exit()  # This leaves the parent's `with` blocks, and runs its finalizers.
    assert os.waitpid(child, 0)[1] == 0

def let_copies_run(seconds=0.3):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        store.version("s")
"""

PROGRAMS = {
    "an idle store": """
        append(store, "s", 1)
        subscription = store.subscribe(after=None)
        def work():
            append(store, "s", 2)
            store_of.cache_clear(), gc.collect()
            let_copies_run()
        in_child(work)
        assert [next(subscription).version for _ in range(2)] == [1, 2]
    """,
    "a callback that waits": """
        is_inside, may_end, event = threading.Event(), threading.Event(), CODEC.encode(Added(1))
        parents = store_of(os.getpid())
        def wait(_):
            if parents._engine.is_current:
                is_inside.set(), may_end.wait()
        until(lambda: store.submit("s", event).add_done_callback(wait) or is_inside.wait(1))
        queued = store.submit("t", event)
        in_child(lambda: (may_end.set(), let_copies_run()))
        may_end.set()
        assert queued.result().version == store.version("t") == 1
    """,
    "a command in progress": """
        commands, is_inside, may_end = commands_on(store), threading.Event(), threading.Event()
        slow = lambda _: is_inside.set() or may_end.wait() and [Added(1)]
        (thread := threading.Thread(target=commands.execute, args=["s", slow], kwargs={"timeout": WAIT_S})).start()
        is_inside.wait()
        in_child(lambda: commands.execute("s", add(2)))
        may_end.set(), thread.join()
        assert commands.load("s").state == [Added(2), Added(1)]
    """,
    "workers that were made before": """
        commands, seen = commands_on(store), []
        timers = Timers(commands, {"t": ring}, prefix="s")
        reactor = Reactor(commands, "r", CODEC, lambda *_: {"t": add(1)}, after=None, prefix="s")
        effects = Effects(store, "e", CODEC, lambda *_: seen.append(1), after=None, prefix="t")
        view = Projection(store, "v", CODEC, Memory(list), lambda *_: seen.append(2), prefix="t")
        def work():
            with timers, reactor, effects, view:
                commands.execute("s", lambda _: [Timer.after("t", timedelta(0))])
                until(lambda: sorted(seen) == [1, 2])
        in_child(work)
    """,
    "running workers": """
        calls, may_end = [], threading.Event()
        def react(*_):
            calls.append(os.getpid())
            may_end.wait()
            return {}
        def fail(*_):
            failures.append(os.getpid())
            refuse()
        for number in range(40):  # Eight wait in the queue of the reactor's pool.
            append(store, f"s-{number}", 1)
        reactor, failures = Reactor(commands_on(store), "r", CODEC, react, after=None), []
        view = Projection(store, "v", CODEC, sqlite("view.db"), fail)
        def work():
            may_end.set()
            let_copies_run(1)
            assert os.getpid() not in calls + failures
            assert (reactor.is_running, view.is_running, view.error) == (False, False, None)
            try:
                reactor.run()
            except rewind.InvalidArgument as error:
                assert "make a new worker" in str(error)
            with Effects(store, "new", CODEC, react, after=None):
                until(lambda: os.getpid() in calls)
        with reactor, view:
            until(lambda: len(calls) == 32 and view.error)
            in_child(work)
            may_end.set()
            reactor.catch_up()
        assert len(calls) == 40
    """,
    "an effect that forks": """
        append(store, "s", 1)
        statuses = []
        def perform(*_):
            if not (child := os.fork()):
                raise SystemExit
            statuses.append(os.waitpid(child, 0)[1])
        with Effects(store, "e", CODEC, perform, after=None):
            until(lambda: statuses == [0])
    """,
    "eventsourcing": """
        from eventsourcing.application import Application
        from eventsourcing.domain import Aggregate
        servers, _, context = sys.argv[1].rpartition("/")
        settings = {"REWIND_SERVERS": servers, "REWIND_CONTEXT_PREFIX": context}
        shop = Application(env=settings | {"PERSISTENCE_MODULE": "rewind.eventsourcing"})
        in_child(lambda: (shop.save(Aggregate()), let_copies_run(), shop.save(Aggregate()), shop.close()))
        shop.save(Aggregate())
        assert len(shop.recorder.select_notifications(None, 10)) == 3
        shop.close()
    """,
}
CASES = [(name, threads) for name in PROGRAMS for threads in ("gevent", "threads")]
CASES.remove(("an effect that forks", "gevent"))  # There the child's main greenlet goes on with the program.


@pytest.mark.parametrize(("name", "threads"), CASES)
def test_both_processes_work_and_print_nothing_after_a_fork_with(url, tmp_path, name, threads):
    program = f"import sys; sys.path += {sys.path}\n{PRELUDE}\nif True:{PROGRAMS[name]}\nstore.close()"
    # The timeout ends a child that spins, too.
    command = ["timeout", "60", sys.executable, "-W", PYTHONS_OWN_WARNING, "-c", program, url, threads]

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stderr) == (0, "")
