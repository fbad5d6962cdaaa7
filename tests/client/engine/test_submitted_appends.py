"""A submitted append is not lost in silence, even if its program neither closes the store nor looks at the future."""

import asyncio
import gc
import subprocess
import sys
from uuid import uuid4

import pytest
from waiting import until

import rewind

BLOCKING = """
store = rewind.connect(url)
futures = [store.submit(stream, event, expected) for expected in versions]
"""
SUBMIT = """
async def submit(store=None):
    store = store or await rewind.connect_async(url)
    for expected in versions:
        await store.submit(stream, event, expected)
"""
ASYNCIO = f"{SUBMIT}asyncio.run(submit())"
# gunicorn's ASGI worker ends like this, without `shutdown_asyncgens`.
OWN_LOOP = f"""{SUBMIT}
loop = asyncio.new_event_loop()
loop.run_until_complete(submit())
for task in asyncio.all_tasks(loop):
    task.cancel()
    loop.run_until_complete(asyncio.wait([task]))
loop.close()
"""
CANCELLED_TASK = f"""{SUBMIT}
async def submit_when_cancelled(store):
    try:
        await asyncio.Future()
    finally:
        await submit(store)
async def main():
    return asyncio.create_task(submit_when_cancelled(await rewind.connect_async(url)))
asyncio.run(main())
"""


@pytest.mark.parametrize(
    "program", [BLOCKING, ASYNCIO, OWN_LOOP, CANCELLED_TASK], ids=["blocking", "asyncio", "own loop", "cancelled task"]
)
def test_an_exit_waits_for_the_appends_and_reports_those_that_fail(memory, program):
    stream = uuid4().hex
    setup = f"import asyncio, rewind; url, stream = {memory.url!r}, {stream!r}; event = rewind.NewEvent('T', b'')"

    ended = subprocess.run(
        [sys.executable, "-c", f"{setup}; versions = [rewind.ANY] * 500 + [7]{program}"],
        capture_output=True,
        text=True,
        check=True,
    )

    with rewind.connect(memory.url) as store:
        assert (store.version(stream), ended.stderr.count("expected version 7")) in ((500, 1), (500, 2))


@pytest.mark.asyncio
async def test_a_program_that_awaits_all_tasks_waits_for_its_appends_and_goes_on(memory):
    async with rewind.connect_async(memory.url) as store:
        future = await store.submit(uuid4().hex, rewind.NewEvent("T", b""))

        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

        assert future.result().version == 1


@pytest.mark.asyncio
async def test_appends_share_one_task_which_ends_when_the_store_closes(memory, monkeypatch):
    monkeypatch.setattr("rewind.engine.loop.GUARD_MIN_US", 3_600_000_000)
    before, seen = asyncio.all_tasks(), set()
    async with rewind.connect_async(memory.url) as store:
        for _ in range(3):
            await (await store.submit(uuid4().hex, rewind.NewEvent("T", b"")))
            await store.version("s")
            seen |= asyncio.all_tasks() - before

    assert [task.done() for task in seen] == [True]


@pytest.mark.asyncio
async def test_a_cancelled_guard_waits_only_for_the_appends(memory, monkeypatch):
    monkeypatch.setattr("rewind.engine.loop.GUARD_MIN_US", 3_600_000_000)
    async with rewind.connect_async(memory.url) as store:
        before = asyncio.all_tasks()
        future = await store.submit(uuid4().hex, rewind.NewEvent("T", b""))
        (guard,) = asyncio.all_tasks() - before

        guard.cancel()
        await guard

        assert future.result().version == 1


def test_only_an_error_that_nobody_has_retrieved_is_logged(memory, caplog):
    with rewind.connect(memory.url) as store:
        futures = [store.submit(f"s-{number}", rewind.NewEvent("T", b""), 7) for number in range(3)]
        assert futures[0].exception()
        with pytest.raises(rewind.WrongExpectedVersion):
            futures[1].result()

    del futures
    until(lambda: gc.collect() is not None and caplog.messages)

    assert ["'s-2'" in message for message in caplog.messages if "'s-" in message] == [True]
