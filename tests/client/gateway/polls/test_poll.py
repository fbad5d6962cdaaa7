"""`/v1/poll`: what a worker can rely on."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from gateways.running import JSON, Caller, answer_of, in_thread
from gateways.workers import Worker, places, receipts
from waiting import until

import rewind
from rewind import NewEvent
from rewind.core.groups.window import Window
from rewind.gateway import server
from rewind.gateway.polls import membership, polling
from rewind.gateway.polls.receipts import Answers, Receipts
from rewind.gateway.problems import ProblemError
from rewind_node.core import retention

pytestmark = pytest.mark.usefixtures("not_waiting_for_answers")


@pytest.fixture
def worker(caller):
    return Worker(caller)


def fill(store, streams, versions=1, data=b"{}", kind="T"):
    for future in [store.submit(stream, [NewEvent(kind, data)] * versions) for stream in streams]:
        future.result()


def in_one_partition(count):
    return [f"{{key}}{number}" for number in range(count)]


def parked(store):
    return [(each.event.stream, each.attempts, each.reason) for each in store.parked("g")]


def wait_for_lag(store, lag):
    until(lambda: store.group_status("g").lag == lag, f"the lag is {lag}")


@pytest.mark.slow
def test_a_stream_s_next_event_comes_only_after_the_answer_to_the_one_before(store, worker):
    fill(store, ["a"], 2)

    first = worker.page()
    meanwhile = worker.poll(wait=0).json
    second = worker.poll({"ack": receipts(first)}).json

    assert (places(first), meanwhile) == ([("a", 1, 1)], {"events": [], "stale": []})
    assert (places(second["events"]), second["stale"]) == ([("a", 2, 1)], [])
    wait_for_lag(store, 1)


def test_the_first_poll_of_a_group_gets_events_even_if_it_does_not_wait(store, worker, monkeypatch):
    monkeypatch.setattr(membership, "JOIN_S", 60)
    fill(store, ["a"])

    assert places(worker.poll(wait=0).json["events"]) == [("a", 1, 1)]


def test_a_poll_that_only_answers_creates_no_group(store, worker):
    assert worker.poll(limit=0).json == {"events": [], "stale": []}
    assert store.groups() == []


def test_a_list_that_is_null_counts_as_empty(store, caller, worker):
    fill(store, ["a"])
    unused = dict.fromkeys(["ack", "nack", "park", "release", "extend"])

    assert worker.answer(**unused) == worker.answer(**unused | {"ack": receipts(worker.page())}) == []
    assert len(caller.get("/v1/read-all", query='[{"types": ["T"], "tags": null}]').json["events"]) == 1
    assert caller.post("/v1/append-many", {"appends": None, "marks": {"m": 1}}).status == 200
    wait_for_lag(store, 0)


def test_after_only_starts_a_new_group(store, worker):
    fill(store, ["a"], 2)
    checkpoint = worker.caller.get("/v1/read-all", limit=1).json["checkpoint"]

    events = worker.page(after=checkpoint)
    worker.answer(release=receipts(events))

    assert places(events) == places(worker.page(after="start")) == [("a", 2, 1)]


def test_a_nack_counts_an_attempt_and_a_release_does_not(store, worker):
    fill(store, ["a"])

    worker.answer(release=receipts(worker.page()))
    [released] = worker.page()
    worker.answer(nack=[{"receipt": released["receipt"], "retry_after": 0}])

    assert places([released, *worker.page()]) == [("a", 1, 1), ("a", 1, 2)]


def test_a_nacked_event_holds_up_only_its_own_stream(store, worker):
    waiting, other = in_one_partition(2)
    fill(store, [waiting], 2)
    worker.answer(nack=[{"receipt": worker.page()[0]["receipt"], "retry_after": 3600}])

    fill(store, [other])

    assert places(worker.page()) == [(other, 1, 1)]


def test_a_parked_event_lets_its_stream_continue_and_can_be_replayed(store, worker):
    fill(store, ["a"], 2)

    worker.answer(park=[{"receipt": worker.page()[0]["receipt"], "reason": "no address ✉"}])
    following = worker.page()
    listed = parked(store)
    worker.answer(ack=receipts(following))
    store.replay_parked("g")

    assert (places(following), listed) == ([("a", 2, 1)], [("a", 1, "no address ✉")])
    assert places(worker.page()) == [("a", 1, 1)]


def test_the_last_nack_parks_at_once_whatever_its_delay(store, caller):
    worker = Worker(caller, max_attempts=2)
    fill(store, ["a"], 2)

    for delay in (None, 3600):
        worker.answer(nack=[{"receipt": worker.page()[0]["receipt"], "retry_after": delay}])

    assert (places(worker.page()), parked(store)) == ([("a", 2, 1)], [("a", 2, "given back 2 times")])


@pytest.mark.slow
def test_of_a_page_whose_worker_dies_only_the_event_that_ends_the_next_worker_is_parked(store, caller):
    worker, streams = Worker(caller, max_attempts=2), in_one_partition(4)
    store.append_many([(stream, NewEvent("T", b"{}"), rewind.ANY) for stream in streams])
    assert len(worker.page(lease=1)) == 4

    pages = [worker.page() for _ in streams]
    worker.answer(ack=[page[0]["receipt"] for page in pages[1:]])
    worker.poll({"extend": receipts(pages[0])}, limit=0, lease=1)

    assert sorted(map(places, pages)) == [[(stream, 1, 2)] for stream in streams]
    until(lambda: bool(parked(store)), "the last lease ends, although nobody polls")
    assert parked(store) == [(pages[0][0]["stream"], 2, "no answer within its lease of 1 s")]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["expiry", "release"])
def test_an_old_receipt_does_not_settle_the_redelivery(store, worker, ending):
    fill(store, ["a"], 2)
    old = receipts(worker.page(lease=1 if ending == "expiry" else 300))
    if ending == "release":
        worker.answer(release=old)
    new = receipts(worker.page())

    assert worker.poll({"ack": old}, wait=0).json == {"events": [], "stale": old}
    assert (worker.answer(extend=old), worker.answer(ack=new), worker.answer(ack=new)) == (old, [], new)


@pytest.mark.slow
def test_an_extended_lease_outlasts_one_that_began_later(store, worker):
    fill(store, ["a"])
    [extended] = worker.page(lease=5)
    assert worker.answer(extend=[extended["receipt"]]) == []
    fill(store, ["b"])
    worker.page(lease=5)

    assert places(worker.page()) == [("b", 1, 2)]
    assert worker.answer(ack=[extended["receipt"]]) == []


def test_of_two_answers_in_one_request_the_first_counts_and_the_receipt_is_not_stale(store, worker):
    fill(store, ["a"], 2)
    held = receipts(worker.page())

    assert worker.answer(ack=held * 2, release=held, extend=held) == []
    assert places(worker.page()) == [("a", 2, 1)]


def test_a_receipt_is_stale_in_another_group_and_another_context(store, worker):
    fill(store, ["a"])
    held = receipts(worker.page())

    elsewhere = [worker.poll({"ack": held}, limit=0, **each) for each in ({"group": "h"}, {"context": "default"})]

    assert [each.json["stale"] for each in elsewhere] == [held, held]
    assert worker.answer(ack=held) == []


def test_a_waiting_poll_that_hangs_up_takes_nothing(store, worker):
    fill(store, ["a"])
    held = receipts(worker.page())
    with closing(worker.caller.send("POST", "/v1/poll", json.dumps({"ack": held}), JSON, group="g", lease=300)):
        wait_for_lag(store, 0)
    worker.poll(limit=0)  # The gateway has seen the hang-up once it answers a later request.

    fill(store, ["b"])

    assert places(worker.page()) == [("b", 1, 1)]


@pytest.mark.slow
def test_the_events_of_a_page_that_is_broken_off_come_again_without_a_failed_attempt(store, context, worker):
    fill(store, ["a"], data=b"\xff" * 1_000_000)
    head = f"POST /v1/poll?group=g&lease=300&context={context} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n"

    with worker.caller.connect(stalling=True) as connection:
        connection.sendall(f"{head}Content-Type: application/json\r\n\r\n{{}}".encode())
        assert connection.recv(12) == b"HTTP/1.1 200"

    [event] = worker.page()
    assert (event["attempt"], len(event["data_base64"])) == (1, 1_333_336)


@pytest.mark.slow
def test_a_page_ends_with_the_event_that_passes_its_size_and_leases_do_not_fill_the_window(store, worker):
    store.append_many([(stream, NewEvent("T", b"\xff" * 400_000), rewind.ANY) for stream in in_one_partition(12)])

    assert [len(worker.page()) for _ in range(6)] == [2] * 6  # In base64, two have more than 1 MiB.


@pytest.mark.slow
def test_the_largest_page_can_be_answered_in_one_request(store, worker):
    store.append_many([(stream, NewEvent("T", b"1"), rewind.ANY) for stream in in_one_partition(1000)])

    assert worker.answer(ack=receipts(worker.take(1000))) == []
    wait_for_lag(store, 0)


@pytest.mark.slow
def test_a_redelivery_shows_an_erasure_and_the_tombstone_needs_an_answer(store, worker):
    fill(store, ["a"], data=b'"secret"')
    [before] = worker.page()
    store.erase("a", rewind.ALL)

    worker.answer(nack=[{"receipt": before["receipt"], "retry_after": 5}])
    [after] = worker.page()
    worker.answer(ack=[after["receipt"]])

    assert (before["data"], after["erased"], after["data_base64"]) == ("secret", True, "")
    assert worker.page()[0]["type"] == "$erased"
    wait_for_lag(store, 1)


@pytest.mark.slow
def test_after_a_reset_a_stream_waits_for_its_old_lease_whose_receipt_is_stale(store, worker):
    busy, free = in_one_partition(2)
    fill(store, [busy], 2)
    worker.answer(ack=receipts(worker.page()))
    held = receipts(worker.page())
    fill(store, [free])
    worker.answer(ack=receipts(worker.page()))
    wait_for_lag(store, 1)

    store.reset_group("g", None)

    assert places(worker.page()) == [(free, 1, 1)]
    assert worker.poll({"extend": held}, limit=0).json == {"events": [], "stale": held}
    assert worker.answer(ack=held) == held
    assert places(worker.page()) == [(busy, 1, 1)]


@pytest.mark.slow
def test_a_partition_moves_to_a_python_member_only_after_its_leases_and_without_a_failed_attempt(store, worker):
    streams = list({store.partition_of(f"s{number}"): f"s{number}" for number in range(30)}.values())
    fill(store, streams, 2)
    held = {each["receipt"]: each["stream"] for each in worker.take(3)}

    with store.group("g") as member:
        until(lambda: bool(worker.poll({"extend": list(held)}, limit=0, lease=8).json["stale"]), "one is revoked")
        [refused] = worker.answer(extend=list(held))
        assert list(worker.poll({"extend": list(held)}, limit=0).json["expiring"]) == [refused]
        meanwhile = member.poll(timeout=0)
        [delivery] = member.poll(timeout=60)

        assert (meanwhile, worker.answer(ack=list(held))) == ([], [refused])
        assert (delivery.event.stream, delivery.event.version, delivery.attempt) == (held[refused], 1, 1)


@pytest.mark.slow
def test_a_filter_is_refused_if_it_and_another_would_skip_each_other_s_events(store, worker, monkeypatch):
    monkeypatch.setattr(membership, "JOIN_S", 0)
    fill(store, ["a"], kind="A")
    held = receipts(worker.page(type="A"))

    refused = worker.poll({"ack": held}, type="B")
    accepted = [worker.poll(wait=0, **each).status for each in ({"type": ["B", "A"]}, {"group": "h", "type": "B"})]

    assert (refused.problem, accepted) == ((400, "InvalidArgument"), [200, 200])
    assert "wants types B, but other workers of its group want types A" in refused.json["detail"]
    assert worker.answer(ack=held) == []


@pytest.mark.slow
def test_an_idle_membership_ends_but_not_during_a_lease(store, make_caller, monkeypatch):
    monkeypatch.setattr(polling, "IDLE_S", 0.2)
    caller = make_caller(store_idle_s=0)
    fill(store, ["a"])
    busy, idle = Worker(caller), Worker(caller, "idle")
    held = receipts(busy.page())

    idle.answer(ack=receipts(idle.page()))
    until(lambda: not store.group_status("idle").members, "the gateway has left")
    store.delete_group("idle")
    Worker(caller, "later").page(lease=2)  # Idle connections are closed once a second.
    until(lambda: not store.group_status("later").members, "the gateway has left again")

    assert busy.answer(ack=held) == []
    wait_for_lag(store, 0)


@pytest.mark.slow
def test_bad_input_gets_a_problem_and_applies_no_answer(store, worker):
    fill(store, ["a"])
    held = receipts(worker.page())
    other_context = worker.caller.get("/v1/read-all", context="default").json["checkpoint"]
    queries = [
        *({"group": each} for each in ("", "g" * 256, "a\0")),
        *({"limit": each} for each in (-1, 1001, "1.5")),
        *({"wait": 51}, {"lease": 0}, {"lease": 301}, {"max_attempts": 1}, {"max_attempts": 1001}, {"base64": 1}),
        *({"type": ""}, {"type": "", "limit": 0}, {"prefix": "p\0"}, {"tag": "t"}, {"context": "a b"}),
        *({"after": "x"}, {"after": other_context, "max_attempts": 3}),
    ]
    bodies = [
        *({"acks": []}, {"release": "r"}, {"extend": [1]}, {"extend": ["r"] * 1001}, {"release": ["r" * 256]}),
        *({"nack": [each]} for each in ("r", {"receipt": "r", "retry_after": -1}, {"receipt": "r", "delay": 1})),
        *({"nack": [{"receipt": "r", "retry_after": each}]} for each in (1e9, float("nan"), "1")),
        *({"park": [{"receipt": "r", **each}]} for each in ({}, {"reason": 1}, {"reason": "\ud800"})),
    ]

    answers = [worker.poll({"ack": held}, **query) for query in queries]
    answers += [worker.poll({"ack": held, **body}) for body in bodies]
    answers += [worker.poll(body) for body in (b"[]", b"null", b" ", b'{"ack": ["%b"]' % held[0].encode())]

    assert [each.problem for each in answers] == [(400, "InvalidArgument")] * len(answers)
    assert worker.answer(ack=held) == []


def test_a_group_whose_context_is_deleted_gets_404(memory, store, context, worker):
    fill(store, ["a"])
    worker.page()

    with rewind.connect(memory.url) as admin:
        admin.delete_context(context)

    assert worker.poll(wait=50).problem == (404, "ContextNotFound")


@pytest.mark.slow
@pytest.mark.parametrize("was_delivered", [False, True])
def test_a_group_that_retention_has_overtaken_gets_410_unless_it_skips(
    store, context, worker, monkeypatch, was_delivered
):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    monkeypatch.setattr(Window, "is_at_byte_limit", True)  # The gateway keeps no copy of a delivered event.
    fill(store, ["a"])
    first = worker.page()
    if not was_delivered:
        worker.answer(ack=receipts(first))
        monkeypatch.setattr(polling, "IDLE_S", 0)
        until(lambda: not store.group_status("g").members, "the gateway has left")
        monkeypatch.setattr(polling, "IDLE_S", 5)
    for _ in range(3):
        fill(store, ["a"])
    store.set_retention(context, max_age=None, max_events=1)
    until(lambda: worker.caller.get("/v1/read", stream="a").json.get("first_version") == 4, "events have expired")

    answers = [worker.poll({"nack": [{"receipt": first[0]["receipt"], "retry_after": 0}]}), worker.poll()]

    assert [each.problem for each in answers] == [(410, "EventsDeleted")] * 2
    assert "skip_expired=true" in answers[0].json["detail"]
    assert [each["version"] for each in worker.page(skip_expired=True)] == [4]


@pytest.mark.slow
def test_memberships_and_waiting_polls_are_limited_and_answers_still_count(store, make_caller):
    worker = Worker(make_caller(stores=1, requests=3))
    fill(store, ["a", "b"])
    first, second = receipts(worker.take(2))

    with closing(worker.caller.send("POST", "/v1/poll", json.dumps({"ack": [first]}), JSON, group="g", wait=50)):
        wait_for_lag(store, 1)
        refused = [worker.poll(group="h"), worker.poll({"ack": [second]})]

    assert [each.problem for each in refused] == [(503, "Overloaded")] * 2
    wait_for_lag(store, 0)


def test_an_empty_page_is_a_503_if_no_node_answers(make_caller, monkeypatch):
    monkeypatch.setattr(membership, "JOIN_S", 0)

    assert Worker(make_caller(ready_s=-1)).poll(wait=0).problem == (503, "Unavailable")


@pytest.mark.slow
def test_a_stopping_gateway_ends_waiting_polls_takes_answers_and_leaves(memory, store, context, monkeypatch):
    monkeypatch.setattr(server, "WORKERS_SHARE", 0.5)
    fill(store, ["a", "b"])
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        worker = Worker(Caller(stack.enter_context(in_thread(memory.url)), context))
        first, second = receipts(worker.take(2))
        worker.poll({"extend": [second]}, limit=0, lease=300)
        with closing(worker.caller.send("POST", "/v1/poll", json.dumps({"ack": [first]}), JSON, group="g")) as waiting:
            wait_for_lag(store, 1)
            stopped = pool.submit(stack.pop_all().close)
            ended = answer_of(waiting.getresponse(), "POST", "/v1/poll").json
        new = worker.poll().problem
        extension, last = worker.poll({"extend": [second]}, limit=0).json, worker.poll({"ack": [second]}).json
        stopped.result()

    assert ended == last == {"events": [], "stale": []}
    assert (new, extension["stale"]) == ((503, "Unavailable"), [second])
    assert 0 < extension["expiring"][second] < 60, "the end of answers counts, and not that of the lease"
    status = store.group_status("g")
    assert (status.lag, list(status.members)) == (0, [])


def test_another_gateway_s_receipts_get_421_unless_the_request_has_one_of_this_gateway(store, worker):
    fill(store, ["a"])
    held = receipts(worker.page())

    refused = worker.poll({"ack": ["0123-1"]})

    assert (refused.problem, refused.json["retriable"]) == ((421, "WrongGateway"), True)
    assert (refused.headers["connection"], refused.headers["retry-after"]) == ("close", None)
    assert worker.answer(ack=["0123-1", *held]) == ["0123-1"]


def refusals(*requests):
    """Return for each pair of a time and answers whether one gateway refuses it."""
    gateway, refused = Receipts(), []
    for time_s, answers in requests:
        try:
            gateway.check_gateway(answers, time_s)
        except ProblemError:
            refused.append(True)
        else:
            refused.append(False)
    return refused


def test_a_dead_gateway_s_receipts_are_refused_for_five_seconds():
    foreign = [Receipts().issue()]

    assert refusals(*((each, Answers(ack=foreign)) for each in (0, 4.9, 5, 60))) == [True, True, False, False]
    assert refusals(*((each, Answers(extend=foreign)) for each in (0, 2, 4, 6))) == [True, True, True, False]


def test_a_slow_handler_s_requests_do_not_make_its_gateway_look_dead():
    foreign = [Receipts().issue()]
    extend, ack = Answers(extend=foreign), Answers(ack=foreign)

    assert refusals((0, extend), (10, extend), (20, extend), (21, ack)) == [True] * 4
