"""Subscriptions as Server-Sent Events."""

import json
from contextlib import ExitStack

import pytest
from gateways.running import Caller, in_thread

from rewind import NewEvent
from rewind.gateway.limits import Limits


def append_numbers(store, numbers):
    for number in numbers:
        store.append(f"s{number % 5}", NewEvent("T", b"%d" % number))


@pytest.mark.slow
def test_a_subscriber_gets_past_and_live_events_in_one_order(caller, store):
    append_numbers(store, range(20))

    with caller.subscribe() as subscription:
        past = subscription.events(20)
        append_numbers(store, range(20, 40))
        live = subscription.events(20)

    assert [event["data"] for event in past + live] == list(range(40))
    assert subscription.response.headers["x-accel-buffering"] == "no"


def test_the_first_page_comes_at_once_and_its_id_takes_precedence_over_after(caller, store):
    append_numbers(store, [0])
    with caller.subscribe(after="now") as subscription:
        first = subscription.page()
    append_numbers(store, [1, 2])

    with caller.subscribe({"Last-Event-ID": first["checkpoint"]}, after="now") as subscription:
        resumed = subscription.events(2)

    assert first["events"] == []
    assert [event["data"] for event in resumed] == [1, 2]


def test_a_page_ends_with_the_event_that_passes_32_kib_and_its_checkpoint_is_exact(caller, store):
    store.append("s", [NewEvent("T", json.dumps("x" * 10_000).encode())] * 10)

    with caller.subscribe() as subscription:
        page = next(each for each in iter(subscription.page, None) if each["events"])
    with caller.subscribe(after=page["checkpoint"]) as subscription:
        rest = subscription.events(6)

    assert [event["version"] for event in page["events"]] == [1, 2, 3, 4]
    assert [event["version"] for event in rest] == [5, 6, 7, 8, 9, 10]


def test_catching_up_without_an_event_is_reported_before_the_next_heartbeat(make_caller, store):
    append_numbers(store, range(5))

    with make_caller(heartbeat_s=3000).subscribe(type="Other", ordered=False) as subscription:
        page = next(each for each in iter(subscription.page, None) if each["caught_up"])

    assert list(store.read_all(after=page["checkpoint"])) == []


def test_an_idle_subscription_has_empty_pages_as_heartbeats(make_caller):
    with make_caller(heartbeat_s=0.05).subscribe() as subscription:
        assert [subscription.page()["events"] for _ in range(5)] == [[]] * 5


def test_filters_and_base64_apply(caller, store):
    for stream, kind in (("a", "A"), ("b", "A"), ("a", "B"), ("a", "C")):
        store.append(stream, NewEvent(kind, b"1"))

    with caller.subscribe(prefix="a", type=["A", "C"], base64=True) as subscription:
        events = subscription.events(2)

    assert [(each["stream"], each["type"], each["data_base64"]) for each in events] == [
        ("a", "A", "MQ=="),
        ("a", "C", "MQ=="),
    ]


def test_an_error_is_a_last_message_after_the_beginning_and_a_status_before_it(caller, context, store):
    with caller.subscribe() as subscription:
        subscription.page()
        store.delete_context(context)
        subscription.wait_for_end()

    assert subscription.problem["code"] == "ContextNotFound"
    assert caller.subscribe_status() == 404


def test_one_stream_is_followed_by_its_versions(caller, store):
    for stream in ("{o}1", "{o}10", "{o}1"):
        store.append(stream, NewEvent("T", b"1"))

    with (
        caller.subscribe(stream="{o}1") as whole,
        caller.subscribe(stream="{o}1", after="now") as live,
        caller.subscribe({"Last-Event-ID": "1"}, stream="{o}1", after="now") as resumed,
    ):
        assert [each.page()["checkpoint"] for each in (whole, live, resumed)] == ["0", "2", "1"]
        store.append("{o}1", NewEvent("T", b"1"))

        assert [event["version"] for event in whole.events(3) + resumed.events(2)] == [1, 2, 3, 2, 3]
        assert next(each for each in iter(live.page, None) if each["events"])["checkpoint"] == "3"
    for wrong in ({"type": "T"}, {"prefix": "o"}, {"after": "-1"}, {"stream": ""}):
        assert caller.subscribe_status(**{"stream": "s"} | wrong) == 400


def test_even_the_first_message_of_a_stream_has_a_token_as_its_id(caller, store):
    store.append("s", [NewEvent("T", b"1"), NewEvent("T", b"2")])
    with caller.subscribe(stream="s", after="1") as subscription:
        message_id = subscription.response.readline().removeprefix(b"id: ").strip().decode()
        page = json.loads(subscription.response.readline().removeprefix(b"data: "))

    assert (page["events"], page["checkpoint"], page["token"]) == ([], "1", message_id)
    with caller.subscribe({"Last-Event-ID": message_id}, stream="s") as subscription:
        assert [event["data"] for event in subscription.events(1)] == [2]


def test_without_token_ids_the_id_of_a_message_is_a_version(caller, store):
    store.append("s", NewEvent("T", b"1"))

    with caller.subscribe(stream="s", after="1", token_ids="false") as subscription:  # noqa: S106 - not a password
        assert subscription.response.readline() == b"id: 1\n"


def test_a_stream_is_resumed_by_the_token_of_a_page(caller, store):
    store.append("s", NewEvent("T", b"1"))
    with caller.subscribe(stream="s") as subscription:
        page = next(each for each in iter(subscription.page, None) if each["events"])
    store.append("s", NewEvent("T", b"2"))

    with caller.subscribe(stream="s", after=page["token"]) as subscription:
        assert [event["data"] for event in subscription.events(1)] == [2]


def test_seen_passes_after_its_event_is_deleted_and_a_malformed_one_is_refused_at_once(caller, store):
    caller.append("s")
    with caller.subscribe() as subscription:
        seen = next(page["seen"] for page in iter(subscription.page, None) if page["events"])
    store.delete_stream("s")
    cluster_and_context = seen.rpartition("/")[0]

    assert caller.subscribe_status(seen=seen) == 200
    for wrong in "x", "@1", f"{seen}x", f"{cluster_and_context}/999:1@1", f"{cluster_and_context}/1:1,2:1@1":
        assert caller.subscribe_status(seen=wrong) == caller.post("/v1/poll", {}, group="g", seen=wrong).status == 400


def test_seen_is_compared_in_each_partition(caller, store):
    partitions = {store.partition_of(stream) for stream in "abcdefgh" if caller.append(stream)}
    with caller.subscribe() as subscription:
        seen = next(page["seen"] for page in iter(subscription.page, None) if page["caught_up"])
    timestamps = seen.rpartition("@")[2].split(",")

    statuses = [caller.subscribe_status(seen=seen.replace(each, "1")) for each in timestamps]

    assert len(partitions) > 1
    assert statuses == [410] * len(partitions)
    assert caller.subscribe_status(seen=seen) == 200


@pytest.mark.parametrize("query", [{}, {"stream": "s0"}])
def test_a_reader_that_takes_the_problem_of_a_shutdown_for_a_page_keeps_its_place(memory, context, store, query):
    append_numbers(store, [0])

    with ExitStack() as stack:
        with in_thread(memory.url) as url:
            subscription = stack.enter_context(Caller(url, context).subscribe(**query))
            caught_up = next(page for page in iter(subscription.page, None) if page["caught_up"])
        *_, last = caught_up, *iter(subscription.page, None)

    assert subscription.problem.items() >= (last | {"events": [], "status": 503}).items()


def test_two_heartbeats_fit_into_the_default_read_timeout_of_okhttp():
    assert 2 * Limits().heartbeat_s <= 10
