"""`changes`: the steps of a live view."""

import asyncio
from contextlib import aclosing, closing

import pytest
from app_examples.domain import CODEC, Added, append
from waiting import until

import rewind
from rewind.app import AsyncProjection, Memory, Projection


def note(types, _, event):
    types.append(event.type)


def tagged(store, stream, tag):
    event = CODEC.encode(Added(1))
    store.append(stream, rewind.NewEvent(event.type, event.data, tags=[tag]))


def test_a_step_comes_only_when_the_read_model_has_the_change_and_an_erasure_is_one(store):
    model = Memory(list)
    view = Projection(store, "v", CODEC, model, note)
    with view, closing(view.changes(tags=["customer:1"], idle=30)) as changes:
        assert next(changes)
        for change in (lambda: tagged(store, "s", "customer:1"), lambda: store.erase("s", [1])):
            change()
            assert next(changes)
            with model() as types:
                assert len(types) == store.version("s")


def test_other_streams_and_tags_give_only_idle_steps(store):
    view = Projection(store, "v", CODEC, Memory(list), note)
    with view, closing(view.changes(prefix="s", tags=["customer:1"], idle=0.2)) as changes:
        assert next(changes)
        tagged(store, "s", "customer:2")
        tagged(store, "other", "customer:1")
        assert [next(changes), next(changes)] == [False, False]
        tagged(store, "s", "customer:1")
        until(lambda: next(changes))


def test_a_read_model_that_stays_behind_raises_instead_of_showing_old_rows(store):
    append(store, "s", 1)
    view = Projection(store, "v", CODEC, Memory(list), note)

    with pytest.raises(rewind.DeadlineExceeded, match="has not reached"):
        next(view.changes(timeout=0.2))


@pytest.mark.parametrize("idle", [-1, "15", float("inf")])
def test_a_wrong_idle_time_is_refused_by_its_name_before_the_first_step(store, idle):
    with Projection(store, "v", CODEC, Memory(list), note) as view, pytest.raises(rewind.InvalidArgument, match="idle"):
        next(view.changes(idle=idle))


def test_asyncio_has_the_same_steps(store, url):
    async def run():
        model = Memory(list)
        async with (
            rewind.connect_async(url) as own,
            AsyncProjection(own, "v", CODEC, model, note) as view,
            aclosing(view.changes(prefix="s", idle=0.05)) as changes,
        ):
            assert [await anext(changes), await anext(changes)] == [True, False]
            append(store, "s", 1)
            while not await anext(changes):
                pass
        with model() as types:
            assert types == ["Added"]

    asyncio.run(run())
