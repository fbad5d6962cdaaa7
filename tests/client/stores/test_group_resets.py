"""A reset says how many unsettled events it skips, and without `skip` it skips none."""

import asyncio
import json

import pytest
from waiting import until

import rewind
from rewind import NOW, NewEvent
from rewind.calls.group_admin import delete_group
from rewind.cli import program

STREAMS = [f"s-{number}" for number in range(8)]


@pytest.fixture
def store(fresh_memory):
    with rewind.connect(fresh_memory.url) as store:
        yield store


@pytest.fixture
def appended(store):
    """Leave a group behind: `s-2` awaits its retry, and `s-6` and `s-7` came after its member had left."""
    results = [store.append(stream, NewEvent("T", b"")) for stream in STREAMS[:6]]
    with store.group("g") as group:
        for each in [next(group) for _ in results]:
            each.nack(retry_after=3600) if each.event.stream == "s-2" else each.ack()
    return results + [store.append(stream, NewEvent("T", b"")) for stream in STREAMS[6:]]


@pytest.fixture
def reset(fresh_memory, capsys):
    def run(*words, options=()):
        assert program.run(["--servers", fresh_memory.url, *options, "group", "reset", "g", *words]) == 0
        return capsys.readouterr().out

    return run


def delivered(store):
    streams = set()
    with store.group("g") as group:

        def is_done():
            streams.update(each.event.stream for each in group.poll(timeout=0.02) if each.ack())
            return not store.group_status("g").lag

        until(is_done)
    return streams


@pytest.mark.parametrize("last", [7, 3, 0])
def test_a_reset_without_skipping_delivers_the_unsettled_events_and_all_after_its_time(store, appended, reset, last):
    said = reset("--to", appended[last].time.isoformat(), "--no-skip")

    streams = delivered(store)

    assert "oldest unsettled event" in said
    assert {"s-2", "s-6", "s-7", *STREAMS[last + 1 :]} <= streams
    assert "s-0" not in streams


@pytest.mark.parametrize(("last", "skipped"), [(7, 3), (6, 2), (5, 1), (2, 1), (1, 0)])
def test_a_reset_says_how_many_unsettled_events_it_skips(store, appended, reset, last, skipped):
    said = reset("--to", appended[last].time.isoformat(), "--skip", options=["--json"])

    assert json.loads(said)["skipped"] == skipped
    assert delivered(store) == set(STREAMS[last + 1 :])


def test_a_reset_to_a_time_skips_nothing_unasked(store, fresh_memory, appended, reset, capsys):
    async def reset_with_asyncio():
        async with rewind.connect_async(fresh_memory.url) as other:
            await other.reset_group("g", time)

    time, before = appended[6].time, store.group_status("g").lag

    for call in lambda: store.reset_group("g", time), lambda: asyncio.run(reset_with_asyncio()):
        with pytest.raises(rewind.InvalidArgument, match=r"up to 2 events.*skip=False"):
            call()
    assert program.run(["--servers", fresh_memory.url, "group", "reset", "g", "--to", time.isoformat()])
    assert ("--no-skip" in capsys.readouterr().err, store.group_status("g").lag) == (True, before)

    reset("--to", appended[1].time.isoformat())
    assert delivered(store) == set(STREAMS[2:])


@pytest.mark.usefixtures("appended")
def test_the_command_prints_the_skipped_events_and_the_library_logs_them(store, reset, caplog):
    caplog.set_level("INFO", "rewind.client")
    said = reset("--to", "now")
    store.reset_group("g", None)
    store.reset_group("g", NOW, skip=False)
    store.reset_group("g", NOW)

    assert said == "group g resumes from now, and has skipped 3 unsettled events\n"
    assert [each for each in caplog.messages if "skipped" in each] == [
        "the reset of group 'g' has skipped 8 unsettled events"
    ]


def test_a_reset_without_skipping_keeps_the_events_that_have_queued_up_behind_a_failed_one(store):
    store.append("blocked", [NewEvent("T", b"")] * 1500)
    with store.group("g") as group:
        next(group).nack(retry_after=3600)
        group.poll(timeout=0.2)

    store.reset_group("g", NOW, skip=False)

    assert store.group_status("g").lag == 1500


def test_a_reset_without_skipping_leaves_a_partition_that_the_group_has_not_started_on(store, reset):
    for stream in STREAMS:
        store.append(stream, NewEvent("T", b""))
    store.reset_group("g", None)
    store._engine.execute(delete_group(store._calls.origin, 1, "g", store._calls.timeout_us))

    said = reset("--to", "now", "--no-skip")

    assert "has not started on partition 1," in said
    assert delivered(store) == set(STREAMS)


def test_a_reset_without_skipping_refuses_a_mistyped_name(store):
    with pytest.raises(rewind.InvalidArgument, match="no group 'h'"):
        store.reset_group("h", NOW, skip=False)

    assert store.groups() == []


@pytest.fixture
def first_time(store):
    """Return the time of the first of ten events of a stream."""
    first, *_ = [store.append("s", NewEvent("T", b"")) for _ in range(10)]
    return first.time


def keep_three(store):
    store.set_retention("default", max_events=3)
    until(lambda: next(iter(store.read("s", after=None))).version == 8)


@pytest.mark.parametrize("flags", [[], ["--no-skip"]])
def test_a_reset_goes_back_no_further_than_the_retention_and_says_so(store, fresh_memory, capsys, first_time, flags):
    store.reset_group("g", NOW)
    keep_three(store)

    program.run(["--servers", fresh_memory.url, "group", "reset", "g", "--to", first_time.isoformat(), *flags])

    assert "beyond the context's retention" in capsys.readouterr().err
    assert (store.group_status("g").lag, delivered(store)) == (3, {"s"})


def test_a_reset_does_not_hide_unsettled_events_that_have_expired(store, first_time, caplog):
    store.reset_group("g", first_time)
    keep_three(store)

    store.reset_group("g", first_time, skip=False)

    assert "unless they have skip_expired" in caplog.text
    with pytest.raises(rewind.EventsDeleted):
        delivered(store)
    with store.group("g", skip_expired=True) as group:
        assert next(group).event.version == 8


@pytest.mark.usefixtures("appended")
def test_the_command_does_not_claim_that_all_skipped_events_were_wanted(fresh_memory, capsys):
    program.run(["--servers", fresh_memory.url, "group", "reset", "g", "--to", "now"])

    assert "a prefix or types" in capsys.readouterr().err


@pytest.mark.parametrize("has_grown", [False, True])
def test_a_deletion_that_a_restore_has_put_off_takes_no_event_from_a_group_and_no_new_one(
    store, fresh_memory, has_grown
):
    def delete(*words):
        return program.run(["--servers", fresh_memory.url, *words, "s", "--yes"])

    version = store.append("s", NewEvent("T", b"")).version
    store.reset_group("g", None)
    assert delete("--timeout", "0.2", "delete")

    if has_grown:
        store.append("s", NewEvent("T", b""))
    assert delivered(store) == {"s"}

    assert bool(delete("delete", "--expected", str(version))) == has_grown == bool(list(store.streams()))


@pytest.mark.usefixtures("appended")
def test_with_asyncio_a_reset_can_skip_nothing_too(store, fresh_memory):
    async def reset():
        async with rewind.connect_async(fresh_memory.url) as other:
            await other.reset_group("g", NOW, skip=False)

    asyncio.run(reset())

    assert {"s-2", "s-6", "s-7"} <= delivered(store)
