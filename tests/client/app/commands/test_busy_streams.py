"""Loads of one stream share a fold, and a writer that never stops leaves gaps for other processes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from app_examples.domain import CODEC, WAIT_S, Added, add, append, commands_on
from waiting import until

from rewind.app import Commands, Reactor
from rewind.app.base.overlapping import overlapping
from rewind.app.base.runtimes import Blocking
from rewind.app.commands import busy_streams


def test_loads_that_wait_for_a_fold_make_none_of_their_own(store):
    append(store, "s", *range(10))
    folded, may_fold = [], threading.Event()
    commands = Commands(
        store, CODEC, int, lambda total, event: may_fold.wait(WAIT_S) and (folded.append(1) or total + event.n)
    )

    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(commands.load, "s") for _ in range(4)]
        until(lambda: (lock := commands._executor._cache._locks.get("s")) and len(lock().waiters) == 3)
        may_fold.set()

    assert ([each.result().state for each in loads], len(folded)) == ([45] * 4, 10)


def test_a_stream_is_left_alone_for_a_seventh_of_the_time_but_only_while_it_is_busy(monkeypatch):
    clock, streams, paused_s = SimpleNamespace(now_s=0.0), busy_streams.BusyStreams(), {}
    monkeypatch.setattr(busy_streams, "now_s", lambda: clock.now_s)
    monkeypatch.setattr(busy_streams, "time", SimpleNamespace(time=lambda: clock.now_s))

    for stream, gap_s in ("busy", 0.001), ("calm", 0.2):
        end_s, paused_s[stream] = clock.now_s + 100, 0
        while clock.now_s < end_s:
            paused_s[stream] += (pause_s := streams.pause_s(stream))
            clock.now_s += pause_s + gap_s

    assert paused_s == {"busy": pytest.approx(100 / 7, rel=0.1), "calm": 0}


@pytest.mark.parametrize("writer", ["reactor", "bulk job"])
def test_another_process_can_write_in_the_pause_of_a_busy_writer(store, monkeypatch, writer):
    commands, pauses, sleep = commands_on(store), [0.125, 0, 0], Blocking.sleep
    monkeypatch.setattr(commands._executor.busy_streams, "pause_s", lambda _: pauses.pop() if pauses else 0)
    monkeypatch.setattr("rewind.app.commands.bulk_jobs.FIRST_GROUP_COMMANDS", 1)
    monkeypatch.setattr("rewind.app.commands.bulk_jobs.GROUP_COMMANDS_MAX", 1)
    for kind in Blocking, type(overlapping(Blocking(store))):
        monkeypatch.setattr(kind, "sleep", lambda own, s: write_in_pause() if s == 0.125 else sleep(own, s))

    async def write_in_pause():
        commands_on(store).execute("target", add(-1))

    if writer == "reactor":
        append(store, "source", *range(4))
        Reactor(commands, "r", CODEC, lambda value, _: {"target": add(value.n)}, prefix="source", after=None).catch_up()
    else:
        commands.execute_each(lambda _, n: [Added(n)], [("target", n, str(n)) for n in range(4)])

    assert [each.n for each in commands.load("target").state] == [0, 1, -1, 2, 3]
