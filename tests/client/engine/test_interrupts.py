"""An interrupt at a drawn point of either engine: every call ends, and no reader passes an event that it has lost."""

import asyncio
import inspect
import subprocess
import sys
import threading
from concurrent import futures
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest
from long_runs import scaled

import rewind
from rewind import NewEvent, RewindError
from rewind.tokens import parse_token

PACKAGE = str(Path(rewind.__file__).parent)
EVENT = NewEvent("T", b"")
SEEDS = 40
WAIT_S = 20
# Each test draws among the points below these functions, so that short ones get their share.
LOOP_STEPS = ["_step", "_receive", "_deliver", "complete", "append", "start", "prefetch"]
THREAD_STEPS = ["_iterate", "_accept_calls", "receive", "_deliver", "complete"]
MEMORY_PARTITIONS = 1


class Interrupt:
    """A profile function that raises once, where a signal's handler could: at a call, or after a built-in."""

    def __init__(self, points, below):
        self.left, self.below = points, below

    def __call__(self, frame, event, function):
        # A profiler sees a lock's `__enter__` return before the `with` is set up to release it.
        if event == "c_return" and function.__name__ == "__enter__":
            return
        # A generator is also called when it is collected, and Python ignores an exception there.
        if event != "c_return" and (event != "call" or frame.f_code.co_flags & inspect.CO_GENERATOR):
            return
        while frame and frame.f_code.co_filename.startswith(PACKAGE):
            if self.below in (frame.f_code.co_name, frame.f_code.co_qualname):
                self.left -= 1
                if not self.left:
                    raise KeyboardInterrupt
                return
            frame = frame.f_back


def drawn(seed, steps):
    random = Random(seed)
    return Interrupt(random.randint(1, 150), random.choice(steps))


def position(subscription):
    [at] = parse_token("checkpoint", subscription.checkpoint)[1].values()
    return at


def check_whole(subscription, start, seen, seed):
    assert [event.position for event in seen] == list(range(start + 1, position(subscription) + 1)), f"seed {seed}"


async def interrupt_the_loop(url, seed):
    interrupt, seen = drawn(seed, LOOP_STEPS), []

    async def call():
        with suppress(RewindError, KeyboardInterrupt):
            while interrupt.left:
                await store.append("s", EVENT)
                await store.version("s")
                await anext(store.read("s", limit=1))

    async def follow():
        with suppress(RewindError):
            while True:
                seen.append(await anext(subscription))

    async with rewind.connect_async(url, timeout=600) as store, store.subscribe(after=rewind.NOW) as subscription:
        start, follower = position(subscription), asyncio.create_task(follow())
        sys.setprofile(interrupt)
        _, hanging = await asyncio.wait([asyncio.create_task(call()) for _ in range(1 + seed % 3)], timeout=WAIT_S)
        assert (hanging, interrupt.left) == (set(), 0), f"seed {seed}"
        [outcome] = await asyncio.gather(store.append("s", EVENT, timeout=WAIT_S), return_exceptions=True)
        if isinstance(outcome, Exception):
            assert isinstance(outcome, rewind.Closed)
            assert all(word in str(outcome) for word in ("KeyboardInterrupt", "add_signal_handler"))
        else:
            assert interrupt.below in ("append", "start", "prefetch"), f"seed {seed}"  # It came before the step.
            await store.close()
        await asyncio.wait_for(follower, WAIT_S)
        check_whole(subscription, start, seen, seed)


def test_an_interrupted_event_loop_ends_all_calls_and_skips_no_event(memory):
    for seed in range(SEEDS):
        with asyncio.Runner() as runner:
            task = runner.get_loop().create_task(interrupt_the_loop(memory.url, seed))
            try:
                runner.get_loop().run_until_complete(task)
            except KeyboardInterrupt:
                runner.get_loop().run_until_complete(task)
            finally:
                sys.setprofile(None)


def test_an_interrupted_thread_ends_all_calls_and_skips_no_event(memory):
    def call(store, submitted):
        while True:
            submitted.append(store.submit("s", EVENT))
            store.append("s", EVENT)
            next(store.read("s", limit=1))

    def until_closed(work):
        with suppress(RewindError):
            work()

    for seed in range(SEEDS):
        with rewind.connect(memory.url, timeout=600) as store, store.subscribe(after=rewind.NOW) as subscription:
            start, seen, submitted = position(subscription), [], []
            works = [partial(seen.extend, subscription), *[partial(call, store, submitted)] * 2]
            threads = [threading.Thread(target=until_closed, args=[work], daemon=True) for work in works]

            store._engine.run_in_core(lambda _, seed=seed: sys.setprofile(drawn(seed, THREAD_STEPS)))
            for thread in threads:
                thread.start()

            for thread in threads:
                thread.join(WAIT_S)
                assert not thread.is_alive(), f"seed {seed}"
            assert not futures.wait(submitted, WAIT_S).not_done, f"seed {seed}"
            assert all(isinstance(each.exception(), RewindError | None) for each in submitted), f"seed {seed}"
            check_whole(subscription, start, seen, seed)


@pytest.mark.asyncio
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("kind", "below"),
    [("read", "StreamPage.accept"), ("read_all", "LeasedRead.pop"), ("subscribe", "LeasedBuffer.pop")],
)
async def test_an_interrupted_reader_continues_without_a_gap_or_refuses(memory, is_async, kind, below):
    stream = f"{is_async}-{kind}-stream"
    with rewind.connect(memory.url) as blocking:
        blocking.append(stream, [EVENT] * 3)
        async with rewind.connect_async(memory.url) as awaited:
            store = awaited if is_async else blocking
            for point in count(1):
                reader = store.read(stream) if kind == "read" else getattr(store, kind)(prefix=stream)
                if is_async and kind == "subscribe":
                    await reader
                interrupt, refusal = Interrupt(point, below), ""
                sys.setprofile(interrupt)
                try:
                    try:
                        first = await anext(reader) if is_async else next(reader)
                    except KeyboardInterrupt:
                        first = await anext(reader) if is_async else next(reader)
                except RewindError as error:
                    refusal = str(error)
                finally:
                    sys.setprofile(None)

                assert "interrupted" in refusal if refusal else first.version == 1
                if refusal and kind != "read":
                    with pytest.raises(RewindError, match="interrupted"):
                        _ = reader.checkpoint
                if interrupt.left:
                    break
    assert point > 3


def subscription_wait(store):
    subscription = store.subscribe(after=rewind.NOW)
    return partial(subscription.poll, timeout=0.001), subscription.close


def group_wait(store):
    group = store.group("idle", types=["None"])
    return partial(group.poll, timeout=0.001), group.close


def future_wait(store):
    may_go_on = threading.Event()
    store._engine.run_in_core(lambda _: may_go_on.wait(WAIT_S))
    future = store.submit("s", EVENT)
    return partial(future.result, 0.001), lambda: (may_go_on.set(), future.result())


@pytest.mark.parametrize("prepare", [subscription_wait, group_wait, future_wait])
def test_an_interrupt_within_a_condition_variable_is_raised_as_it_is_and_leaves_the_lock_free(memory, prepare):
    def interrupt(frame, event, _):
        nonlocal left
        if event in ("call", "c_return") and frame.f_code.co_filename == threading.__file__:
            left -= 1
            if not left:
                raise KeyboardInterrupt

    with rewind.connect(memory.url) as store:
        wait, finish = prepare(store)
        interrupts = 0
        for point in range(1, 30):
            left = point
            sys.setprofile(interrupt)
            try:
                with suppress(TimeoutError):
                    wait()
            except KeyboardInterrupt:
                interrupts += 1
            finally:
                sys.setprofile(None)
        other = threading.Thread(target=finish, daemon=True)
        other.start()
        other.join(WAIT_S)

        assert interrupts > 5
        assert not other.is_alive()


# Real signals, at random moments of a blocking store's calls. Another thread must still get through afterwards.
SIGNALLED = """
import random, signal, sys, threading, rewind

def interrupt(*_):
    if armed:
        raise KeyboardInterrupt

signal.signal(signal.SIGALRM, interrupt)
with rewind.connect(sys.argv[1], timeout=60) as store:
    event, draw = rewind.NewEvent("T", b""), random.Random(1)
    calls = lambda: store.append("s", event), lambda: store.submit("s", event).result(), lambda: store.version("s")
    for _ in range(int(sys.argv[2])):
        try:
            armed = True
            signal.setitimer(signal.ITIMER_REAL, draw.uniform(1e-6, 60e-6))
            draw.choice(calls)()
            armed = False
        except KeyboardInterrupt:
            armed = False
    other = threading.Thread(target=lambda: print(store.append("other", event).version), daemon=True)
    other.start()
    other.join(60)
"""


def test_thousands_of_real_signals_leave_no_lock_of_a_store_held(fresh_memory):
    command = [sys.executable, "-c", SIGNALLED, fresh_memory.url, str(scaled(3000))]

    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == "1\n"
