"""`rewind group push`: which answers of a service settle an event, and what an outage or a crash does."""

import socket
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from functools import partial

import pytest
from gateways.pushed_services import Service, append_numbers, attempts, parked, pushing, wait_until_settled
from gateways.running import fitting
from real_nodes.keyed_cluster import command
from waiting import until

from rewind import NewEvent

RESTART_S = 0.3


@pytest.fixture
def make_service():
    with ExitStack() as stack:

        def make() -> Service:
            stack.callback((service := Service()).close)
            return service

        yield make


@pytest.fixture
def service(make_service) -> Service:
    return make_service().start()


@pytest.mark.slow
def test_each_status_acknowledges_parks_counts_an_attempt_or_repeats(store, service):
    repeated, seen = (301, 401, 404, 429, 502, 503), Counter()

    def judge(event):
        seen[status := event["data"]] += 1
        return (200, "") if status in repeated and seen[status] > 4 else (status, "" if status == 204 else "no address")

    service.judge = judge
    append_numbers(store, [200, 204, 422, 400, 413, 500, *repeated], streams=1000)

    with pushing(store, service):
        wait_until_settled(store)

    failed = {status: f"the service answered {status}: no address" for status in (400, 413, 500)}
    assert parked(store) == {422: "no address", **failed}
    assert [attempts(service, status) for status in (200, 204, 422)] == [[1]] * 3
    assert [attempts(service, status) for status in failed] == [[1, 2, 3]] * 3
    assert [attempts(service, status) for status in repeated] == [[1] * 5] * len(repeated)


def test_a_pushed_event_has_its_tags(store, service):
    store.append("s", NewEvent("T", b"1", metadata={"k": 1}, tags=["b", "a"]))

    with pushing(store, service):
        wait_until_settled(store)

    event = fitting("Event", service.requests[0][2])
    assert (event["tags"], event["metadata"]) == (["b", "a"], {"k": 1})


@pytest.mark.slow
def test_an_outage_and_an_event_that_crashes_the_service_park_only_that_event(store, service):
    poison, restarts, has_failed = 300, [], threading.Lock()

    def judge(event):
        is_outage = event["data"] >= 100 and has_failed.acquire(blocking=False)
        if event["data"] != poison and not is_outage:
            return 200, ""
        service.crash()
        restarts.append(threading.Timer(5 * RESTART_S if is_outage else RESTART_S, service.start))
        restarts[-1].start()
        return None

    service.judge = judge
    append_numbers(store, range(600))

    with pushing(store, service):
        wait_until_settled(store)
    for restart in restarts:
        restart.join()

    by_stream = defaultdict(list)
    for event in service.handled:
        by_stream[event["stream"]].append(event["version"])
    assert list(parked(store)) == [poison]
    assert {event["data"] for event in service.handled} == set(range(600)) - {poison}
    assert all(versions == sorted(versions) for versions in by_stream.values())
    assert {event["data"] for _, headers, event in service.requests if headers["Rewind-Attempt"] != "1"} == {poison}


@pytest.mark.slow
def test_only_a_repeated_timeout_counts_as_an_attempt(store, service):
    service.judge = lambda _: None
    append_numbers(store, [0])

    with pushing(store, service, max_attempts=2, silence_s=0.2):
        wait_until_settled(store)

    assert "timed out" in parked(store)[0]
    until(lambda: attempts(service, 0) == [1, 1, 2], "the service has read the three requests")


@pytest.mark.slow
def test_a_member_whose_service_stays_down_leaves_its_events_to_the_other_and_returns(store, make_service, caplog):
    down, up = make_service(), make_service().start()
    append_numbers(store, range(100))

    with pushing(store, down, outage_s=1):
        until(lambda: any(each.owner for g in store.groups() for each in g.partitions.values()), "it has joined")
        with pushing(store, up):
            wait_until_settled(store)
        down.start()
        append_numbers(store, [100])
        until(lambda: bool(down.handled), "it is a member again")

    assert {event["data"] for event in up.handled} == set(range(100))
    assert {headers["Rewind-Attempt"] for _, headers, _ in up.requests} == {"1"}
    assert "left the group" in caplog.text


def test_an_event_that_keeps_being_refused_is_reported_once(store, service, caplog):
    service.judge = lambda _: (404, "no such route")
    append_numbers(store, [0])

    with pushing(store, service, outage_s=0):
        until(lambda: len(service.requests) > 2, "it was sent three times")

    assert caplog.text.count("the service answered 404: no such route") == 1
    assert "version 1 of stream 's0'" in caplog.text


def reset(connection: socket.socket) -> None:
    connection.shutdown(socket.SHUT_RDWR)


def refuse_for_an_hour(connection: socket.socket) -> None:
    connection.sendall(b"HTTP/1.1 429 X\r\nRetry-After: 3600\r\nContent-Length: 0\r\n\r\n")


def wait_until_waiting(store, count: int) -> None:
    until(lambda: [each.waiting for each in store.groups()] == [count], f"{count} events wait")


@pytest.mark.slow
@pytest.mark.parametrize(
    "verdict", [(404, ""), (503, ""), None, reset, refuse_for_an_hour], ids=["404", "503", "silent", "reset", "429"]
)
def test_more_failing_streams_than_slots_wait_while_the_others_continue(store, service, verdict):
    service.judge = lambda event: verdict if event["data"] < 5 else (200, "")
    append_numbers(store, range(5))

    with pushing(store, service, max_attempts=1000, at_once=4, silence_s=0.5):
        wait_until_waiting(store, 5)
        append_numbers(store, range(5, 45))
        until(lambda: len({event["data"] for event in service.handled}) == 35, "the others are handled")

    assert {event["data"] for _, _, event in service.requests} == set(range(40))  # The rest is behind the failing ones.


def test_requests_that_hang_stop_neither_other_streams_nor_an_isolated_event(store, service):
    may_answer = threading.Event()

    def judge(event):
        if event["data"] < 2:
            may_answer.wait()
        return reset if event["data"] == 2 else (200, "")

    service.judge = judge
    append_numbers(store, range(2))

    with pushing(store, service, max_attempts=1, at_once=2, spare=2, slow_s=0.1, silence_s=3000):
        try:
            until(lambda: len(service.requests) == 2, "both slots are taken")
            append_numbers(store, range(2, 20))
            until(lambda: len(service.handled) == 17 and list(parked(store)) == [2], "the others are settled")
        finally:
            may_answer.set()


@pytest.mark.slow
def test_among_slow_handlers_only_the_event_that_breaks_all_requests_is_parked(store, service):
    connections = set()

    def handle(number, connection):
        connections.add(connection)
        time.sleep(0.25)
        for each in list(connections) if number == 3 else ():
            with suppress(OSError):
                reset(each)
        connection.sendall(b"HTTP/1.1 204 X\r\n\r\n")

    service.judge = lambda event: partial(handle, event["data"])
    append_numbers(store, range(30))

    with pushing(store, service, max_attempts=1, at_once=4, slow_s=0.1):
        wait_until_settled(store)

    assert list(parked(store)) == [3]


@pytest.mark.slow
def test_retry_after_outlasts_a_restart(store, service):
    service.judge = lambda event: (404, "") if event["data"] else refuse_for_an_hour
    append_numbers(store, [0])
    with pushing(store, service):
        wait_until_waiting(store, 1)

    append_numbers(store, [1])
    with pushing(store, service):
        until(lambda: len(attempts(service, 1)) > 3, "an event without the header was repeated")

    assert attempts(service, 0) == [1]


@pytest.mark.slow
def test_an_event_that_is_erased_while_it_waits_is_sent_without_its_content(store, service):
    service.judge = lambda event: (404, "") if event.get("data") == "Ada" else (200, "")
    store.append("person", NewEvent("T", b'"Ada"', metadata={"name": "Ada"}))

    with pushing(store, service):
        wait_until_waiting(store, 1)
        store.erase("person", [1])
        wait_until_settled(store)

    assert (service.handled[0]["erased"], service.handled[-1]["is_tombstone"]) == (True, True)
    assert "Ada" not in str(service.handled)


@pytest.mark.slow
def test_the_command_takes_a_timeout_for_answers(memory, context, store, service, start):
    service.judge = lambda _: None
    append_numbers(store, [0])

    words = ("--timeout", "0.1", "--max-attempts", "1", "--skip-expired")
    start(
        "--servers", memory.url, "--context", context, "group", "push", "mailer", "--after=start", service.url, *words
    )
    wait_until_settled(store)

    assert parked(store) == {0: "the service timed out: no answer in 0.1 s; if it needs longer, raise --timeout"}


@pytest.mark.slow
def test_the_command_filters_authorizes_and_finishes_its_request_at_sigterm(
    memory, context, store, service, start, monkeypatch
):
    may_answer = threading.Event()
    service.judge = lambda _: may_answer.wait() and (422, "bad\n\x1b[2J")
    for stream, kind in (("a", "Other"), ("b", "A"), ("a", "A")):
        store.append(stream, NewEvent(kind, b"1"))
    monkeypatch.setenv("REWIND_PUSH_AUTHORIZATION", "Bearer dummy")
    words = ("group", "push", "mailer", "--after=start", service.url, "--types", "A,B", "--prefix", "a", "--base64")
    program = start("--servers", memory.url, "--context", context, *words)
    until(lambda: bool(service.requests), "the event is posted")

    program.process.terminate()
    may_answer.set()

    assert program.process.wait() == 0
    [(path, headers, event)] = service.requests
    assert (path, headers["Authorization"]) == ("/events?from=rewind", "Bearer dummy")
    assert (fitting("Event", event)["stream"], event["version"], event["data_base64"]) == ("a", 2, "MQ==")
    assert (list(parked(store)), store.group_status("mailer").members) == ([1], ())
    assert program.log.endswith("bad\\n\\x1b[2J\n")


@pytest.mark.slow
def test_the_command_ends_with_an_error_when_its_context_is_deleted(memory, context, store, service, start):
    program = start(
        "--servers", memory.url, "--context", context, "group", "push", "mailer", "--after=start", service.url
    )
    until(lambda: bool(store.groups()), "it has joined")

    store.delete_context(context)

    assert program.process.wait() == 1
    assert "Traceback" not in program.log


@pytest.mark.parametrize(
    ("url", "authorization", "cause"),
    [
        ("127.0.0.1:1/x", "", "must look like"),
        ("ftp://127.0.0.1/", "", "must look like"),
        ("http://127.0.0.1:port/", "", "invalid host or port"),
        ("http://127.0.0.1:1/a b", "", "percent-encode"),
        ("http://me:dummy@127.0.0.1:1/", "", "REWIND_PUSH_AUTHORIZATION"),
        ("http://127.0.0.1:1/", "dummy\r\nX: y", "one line"),
    ],
)
def test_a_bad_url_or_authorization_is_a_usage_error_that_quotes_no_secret(
    memory, monkeypatch, url, authorization, cause
):
    monkeypatch.setenv("REWIND_PUSH_AUTHORIZATION", authorization)

    output = command("--servers", memory.url, "group", "push", "mailer", url, "--after=now")

    assert (output.code, cause in output.err, "dummy" in output.err) == (2, True, False)


def test_it_must_be_given_where_a_new_group_starts(memory):
    output = command("--servers", memory.url, "group", "push", "mailer", "http://127.0.0.1:1/")

    assert (output.code, "--after" in output.err) == (2, True)
