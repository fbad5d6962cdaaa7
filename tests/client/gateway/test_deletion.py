"""Deletion, erasure and retention over HTTP."""

from datetime import timedelta

import pytest
from gateways.running import new
from waiting import until

from rewind import NewEvent
from rewind.gateway import memory as accounting
from rewind_node.core import retention

ANY = {"stream": "s", "any_version": True}


def test_a_truncated_or_deleted_stream_is_410_and_what_is_left_can_be_read(caller):
    caller.append("s", new(), new(), new())

    truncated = caller.post("/v1/truncate-stream", {"stream": "s", "expected": 3, "before": 3})
    gone = caller.get("/v1/read", stream="s")
    left = caller.get("/v1/read", stream="s", after=gone.json["first_version"] - 1).json["events"]
    deleted = caller.post("/v1/delete-stream", ANY)

    assert (truncated.json["version"], deleted.json["version"]) == (4, 5)
    assert gone.problem == (410, "EventsDeleted")
    assert [(event["version"], event["type"]) for event in left] == [(3, "T"), (4, "$truncated")]
    assert caller.get("/v1/read", stream="s").json["first_version"] == 5


def test_an_erased_event_is_marked(caller):
    caller.append("s", new(), new())

    def erased():
        return [event.get("erased", False) for event in caller.get("/v1/read", stream="s", limit=2).json["events"]]

    caller.post("/v1/erase", ANY | {"versions": [2]})
    one = erased()
    caller.post("/v1/erase", ANY | {"versions": "all"})

    assert (one, erased()) == ([False, True], [True, True])


def test_fields_have_a_route_of_their_own_so_no_mistake_erases_a_whole_event(caller):
    caller.append("s", new() | {"data": {"name": "Ada", "cents": 990}})
    body = ANY | {"versions": "all"}

    refused = [caller.post("/v1/erase-fields", body | each) for each in ({}, {"fields": None}, {"fields": []})]
    refused.append(caller.post("/v1/erase", body | {"fields": ["name"]}))
    erased = caller.post("/v1/erase-fields", body | {"fields": ["name", "phone"]}).json

    assert {each.problem for each in refused} == {(400, "InvalidArgument")}
    assert (erased["version"], erased["matched"]) == (2, {"name": 1, "phone": 0})
    assert caller.get("/v1/read", stream="s").json["events"][0]["data"] == {"cents": 990}


def test_a_deletion_needs_a_version_that_fits_and_ignores_a_missing_stream(caller):
    missing = caller.post("/v1/delete-stream", ANY)
    caller.append("s")

    assert missing.json == {"version": 0}
    assert caller.post("/v1/delete-stream", {"stream": "s"}).problem == (400, "InvalidArgument")
    assert caller.post("/v1/erase", {"stream": "s", "expected": 7, "versions": [1]}).problem == (
        409,
        "WrongExpectedVersion",
    )
    assert caller.get("/v1/version", stream="s").json["version"] == 1


@pytest.mark.slow
def test_a_deletion_waits_for_consumer_groups_unless_it_is_forced(caller, make_caller, store):
    store.append("s", NewEvent("T", b"1"))
    store.reset_group("mailer", after=None)
    impatient = make_caller(timeout=1)

    until(lambda: impatient.post("/v1/delete-stream", ANY).json.get("groups") == ["mailer"], "it names the group")

    assert caller.post("/v1/delete-stream", ANY | {"force": True}).json["version"] == 2


def test_a_reader_that_retention_has_overtaken_gets_an_error_unless_it_skips(caller, context, store, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    start = caller.get("/v1/read-all").json["checkpoint"]
    for _ in range(5):
        store.append("s", NewEvent("T", b"1"))
    store.set_retention(context, max_age=None, max_events=1)
    until(lambda: caller.get("/v1/read", stream="s").json.get("first_version") == 5, "the events have expired")

    overtaken = caller.get("/v1/read-all", after=start)
    pages = [
        caller.get("/v1/read-all", after=start, skip_expired=True),
        caller.get("/v1/read-all", after=overtaken.json["checkpoint"]),
    ]
    with caller.subscribe(after=start, skip_expired=True) as skipping:
        followed = skipping.events(1)

    assert overtaken.problem == (410, "EventsDeleted")
    assert caller.subscribe_status(after=start) == 410
    assert [[event["version"] for event in each] for each in (*(page.json["events"] for page in pages), followed)] == [
        [5]
    ] * 3


def restart_stream(store, context):
    """Let the stream expire, and give it three new events."""
    store.set_retention(context, max_age=timedelta(milliseconds=1))
    until(lambda: store.version("s") == 0, "the stream has expired")
    store.set_retention(context)
    store.append("s", [NewEvent("T", b"2")] * 3)


def test_a_subscriber_that_waits_for_memory_misses_nothing_of_a_restarted_stream(caller, context, store, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    balance = accounting.Memory.balance
    monkeypatch.setattr(accounting.Memory, "balance", lambda *_: None)
    store.append("s", NewEvent("T", b"1"))

    with caller.subscribe(stream="s", after="now") as subscription:
        restart_stream(store, context)
        monkeypatch.setattr(accounting.Memory, "balance", balance)

        assert subscription.events(1)[0]["version"] == 1


@pytest.mark.parametrize("misses_one", [False, True])
def test_an_idle_subscriber_resumes_a_restarted_stream_by_its_token(caller, context, store, monkeypatch, misses_one):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    store.append("s", NewEvent("T", b"1"))
    with caller.subscribe(stream="s", after=1) as idle, caller.subscribe(stream="s", after=2) as early:
        after = next(page for page in iter(idle.page, None) if page["caught_up"])["token"]
        assert "token" not in next(page for page in iter(early.page, None) if page["caught_up"])
    if misses_one:
        store.append("s", NewEvent("T", b"1"))
    restart_stream(store, context)

    if misses_one:
        with caller.subscribe(stream="s", after=after) as gone:
            gone.wait_for_end()
        assert gone.problem["status"] == 410
        with caller.subscribe(stream="s", after=after, skip_expired=True) as skipping:
            assert skipping.events(1)[0]["version"] == 1
        after = gone.problem["checkpoint"]
    with caller.subscribe(stream="s", after=after) as resumed:
        assert resumed.events(1)[0]["version"] == 1


def test_a_truncation_of_a_parked_event_is_not_worth_a_retry(caller, store):
    store.append("s", NewEvent("T", b"1"))
    with store.group("g") as group:
        next(group).park("no server")
    body = ANY | {"before": 2}

    refused, forced = (
        caller.post("/v1/truncate-stream", body),
        caller.post("/v1/truncate-stream", body | {"force": True}),
    )

    assert (refused.status, forced.status) == (409, 200)
