"""A call that fails may leave a `threading.local` unusable, so its thread makes no further call."""

import threading
from collections import Counter
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from app_examples.domain import CODEC, WAIT_S, RefusedError, append, commands_on
from waiting import until

from rewind.app import Effects, Pause, Reactor, Timer, Timers
from rewind.app.base import runtimes
from rewind.app.base.pools import Threads
from rewind.app.base.runtimes import run_blocking
from rewind.app.reactors import reactor_worker

STREAMS = [f"s-{number}" for number in range(6)]


class Session(threading.local):
    """Like SQLAlchemy's `scoped_session`, it fails for good in the thread in which it has failed once."""

    is_spoilt = False

    def __init__(self, counts, error):
        self._counts, self._error = counts, error

    def commit(self):
        self.is_spoilt |= not self._counts
        self._counts["failed" if self.is_spoilt else "done"] += 1
        if self.is_spoilt:
            raise self._error
        return []


@pytest.mark.parametrize("kind", ["effect", "pause", "reactor"])
def test_one_failure_of_a_worker_fails_no_later_call(store, monkeypatch, kind):
    monkeypatch.setattr(reactor_worker, "retry_pause_s", lambda _: 0.01)
    session = Session(counts := Counter(), Pause(0) if kind == "pause" else RefusedError())
    worker = Effects(store, "w", CODEC, lambda *_: session.commit(), after=None, concurrency=1)
    if kind == "reactor":
        worker = Reactor(commands_on(store), "w", CODEC, lambda *_: dict(session.commit()), after=None)

    with worker:
        for number, stream in enumerate(STREAMS, 1):
            append(store, stream, 1)
            until(lambda: counts["done"] == number or counts["failed"] > 1)  # noqa: B023

    assert counts == {"failed": 1, "done": len(STREAMS)}


def test_no_call_gets_a_spoilt_thread_however_many_fail(store):
    local, was_spoilt = threading.local(), []
    for stream in STREAMS:
        append(store, stream, 1)

    def perform(*_):
        was_spoilt.append(vars(local).setdefault("is_spoilt", False))
        local.is_spoilt = True
        raise RefusedError

    with Effects(store, "w", CODEC, perform, after=None, concurrency=1):
        until(lambda: len(was_spoilt) >= len(STREAMS))

    assert not any(was_spoilt)


def test_one_failure_of_a_timer_fails_no_other_timer_of_its_round(store, monkeypatch):
    monkeypatch.setattr(runtimes, "CONCURRENCY", 1)
    session, commands = Session(counts := Counter(), RefusedError()), commands_on(store)
    for stream in STREAMS:
        commands.execute(stream, lambda _: [Timer.after("t", timedelta(hours=1))])
    timers = Timers(commands, {"t": lambda *_: session.commit()}, prefix="s-")

    assert timers.fire_due(datetime.now(UTC) + timedelta(hours=2)) == counts["done"] == len(STREAMS) - 1


def test_a_pool_fails_if_it_cannot_replace_a_thread(monkeypatch):
    pool, may_end = Threads(1, run_blocking), threading.Event()

    async def fail():
        return may_end.wait(WAIT_S)

    pool.submit(fail)
    pool.submit(fail)
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    may_end.set()

    with pytest.raises(RuntimeError, match="new thread"):
        run_blocking(pool.wait())
    run_blocking(pool.close())
