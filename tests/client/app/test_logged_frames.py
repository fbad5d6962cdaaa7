"""The log's line for a failed handler shows the application's frames, and not Rewind's."""

import asyncio
import re
from contextlib import suppress
from datetime import timedelta

import pytest
from app_examples.domain import CODEC, Added, commands_on, refuse
from waiting import until, until_async

import rewind
from rewind.app import AsyncEffects, Effects, Memory, Projection, ProjectionFailed, Reactor, Timer, Timers, sqlite
from rewind.app.base.logs import describe

WORKERS = {
    "effect": lambda store, _, fail: Effects(store, "w", CODEC, fail, after=None),
    "reactor": lambda store, _, fail: Reactor(commands_on(store), "w", CODEC, lambda *_: {"t": fail}, after=None),
    "timer": lambda store, _, fail: Timers(commands_on(store), {"t": fail}, prefix=""),
    "projection": lambda store, path, fail: Projection(store, "w", CODEC, sqlite(path / "db"), fail),
    "bulk": lambda store, _, fail: Projection(store, "w", CODEC, Memory(list), fail, apply_many=fail),
}


def functions_in(text):
    return re.findall(r'File ".*", line \d+, in (.*)', text)


@pytest.fixture(autouse=True)
def work(store):
    commands_on(store).execute("s", lambda _: [Added(1), Added(2), Timer.after("t", timedelta(0))])


@pytest.mark.parametrize("is_rewinds", [False, True])
@pytest.mark.parametrize("kind", WORKERS)
def test_a_failed_handler_is_logged_with_only_the_application_s_frames(store, tmp_path, caplog, kind, is_rewinds):
    def handle(*_):
        store.version("") if is_rewinds else refuse("Ada".upper())

    with suppress(ProjectionFailed), WORKERS[kind](store, tmp_path, handle):
        until(lambda: caplog.messages)

    assert functions_in(caplog.messages[0]) == (["handle"] if is_rewinds else ["handle", "refuse"])
    assert "ADA" not in caplog.text


@pytest.mark.asyncio
async def test_with_asyncio_the_frames_of_its_tasks_are_left_out_too(url, caplog):
    async def handle(*_):
        await asyncio.wait_for(asyncio.Event().wait(), 0)

    async with rewind.connect_async(url) as own, AsyncEffects(own, "w", CODEC, handle, after=None):
        await until_async(lambda: caplog.messages)

    assert functions_in(caplog.messages[0]) == ["handle"]


def test_an_error_from_within_rewind_keeps_its_frames():
    with pytest.raises(AttributeError) as caught:
        describe(None)

    assert functions_in(describe(caught.value.with_traceback(caught.tb.tb_next)))[0] == "describe"
