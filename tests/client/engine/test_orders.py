"""Appends that the engine makes for waiting threads end as any other, and no thread depends on another's loop."""

import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from threads_by_hand import in_a_thread, submit_with_callback

import rewind
from rewind.core.requests import Call
from rewind.engine.orders import PROMPT_ROUNDS, PROMPT_US, Loops

PATIENCE_S = 20


@pytest.fixture
def store(server):
    with rewind.connect(server.addresses) as store:
        yield store


def order(store, stream, expected=0):
    return store._engine.order(
        PATIENCE_S * 10**6, lambda name: store._calls.bare_append(name, "T", b"", expected), stream
    )


@pytest.mark.parametrize("rounds", [-1, 1000], ids=["tight", "loose"])
def test_each_thread_gets_its_own_results_though_others_end_their_loops(store, monkeypatch, rounds):
    monkeypatch.setattr("rewind.engine.orders.PROMPT_ROUNDS", rounds)

    def loop(count):
        return [order(store, f"{{one}}{count}", version).version for version in range(count)]

    with ThreadPoolExecutor(8) as pool:
        versions = list(pool.map(loop, range(8), timeout=PATIENCE_S))

    assert versions == [list(range(1, count + 1)) for count in range(8)]
    room = store._engine._room
    assert (room._entered, room._entered_bytes) == (room._left, room._left_bytes)
    assert not store._engine._loops.threads


@pytest.mark.parametrize(("stream", "kind"), [("", rewind.InvalidArgument), ("s", rewind.WrongExpectedVersion)])
def test_an_error_is_the_callers_alone_and_gone_when_nobody_holds_it(store, stream, kind):
    gc.disable()  # which would clean up after us
    try:
        try:
            order(store, stream, 7)
        except kind as error:
            seen = weakref.ref(error)

        assert order(store, "s").version == 1
        assert seen() is None
    finally:
        gc.enable()


def test_a_closed_store_takes_no_order(store):
    store.close()

    with pytest.raises(rewind.Closed):
        order(store, "s")


def test_an_order_ends_when_the_engine_breaks_before_it(store):
    engine, is_held = store._engine, threading.Event()

    def break_down(_):
        is_held.set()
        while not engine._inbox:
            threading.Event().wait(0.001)
        raise RuntimeError

    engine.tell(break_down)
    is_held.wait(PATIENCE_S)
    thread, ends = in_a_thread(lambda: order(store, "s"))
    thread.join(PATIENCE_S)

    assert [type(end) for end in ends] == [rewind.Closed]


def test_a_callback_must_not_order(store):
    refused = threading.Event()

    def callback(_):
        with pytest.raises(rewind.InvalidArgument):
            order(store, "s")
        refused.set()

    submit_with_callback(store, "other", callback)

    assert refused.wait(PATIENCE_S)


@pytest.mark.parametrize(
    ("threads", "pause_us", "stay_tight"),
    [((1, 2), PROMPT_US, True), ((1, 2), 4 * PROMPT_US, False), ((1,), PROMPT_US, False), ((1, 3), PROMPT_US, False)],
    ids=["the same", "late", "one is missing", "another"],
)
def test_loops_are_tight_while_the_same_threads_come_straight_back(threads, pause_us, stay_tight):
    loops, now_us, seen = Loops(), 0, []
    for ordering, after_us in [((1, 2), PROMPT_US)] * (PROMPT_ROUNDS + 1) + [(threads, pause_us)]:
        now_us += after_us
        calls = {Call(1): thread for thread in ordering}
        for call, thread in calls.items():
            loops.began(call, thread, now_us)
        loops.ended(calls, now_us)
        seen.append(loops.are_tight)

    assert seen == [False] * PROMPT_ROUNDS + [True, stay_tight]
