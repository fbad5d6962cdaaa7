"""Tags, queries and append conditions through the gateway, and the guide to them."""

import json
import re
import runpy
from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Barrier
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest
from gateways.running import Caller, fitting, new
from manual import ROOT, block

import rewind

WRITERS = 8


@pytest.fixture
def context(memory):
    with rewind.connect(memory.url) as store:
        return store.create_context(f"ordered-{uuid4().hex[:12]}", ordered=True).name


def found(caller, **query):
    return [event["data"] for event in caller.get("/v1/read-all", **query).json["events"]]


def never(*tags):
    return {"query": [{"tags": tags}]}


def concurrently(write):
    with ThreadPoolExecutor(WRITERS) as threads:
        return list(threads.map(write, range(WRITERS)))


def test_tags_come_back_in_order_and_apart_from_metadata(caller, store):
    plain = {"$tags": ["a"]}
    caller.append("s", new(1, tags=["b", "a"], metadata={"k": 1}), new(2, tags=["a"]), new(3, tags=[], metadata=plain))

    events = caller.get("/v1/read", stream="s").json["events"]

    assert [each.get("tags") for each in events] == [["b", "a"], ["a"], None]
    assert [each["metadata"] for each in events] == [{"k": 1}, {}, plain]
    assert [event.tags for event in store.read("s")] == [("b", "a"), ("a",), ()]
    assert found(caller, tag="a") == [1, 2]


def test_the_tags_of_a_match_are_joined_by_and_and_matches_by_or(caller):
    caller.append("s", new(1, tags=["a"]), new(2, tags=["b"], type="U"), new(3, tags=["a", "b", "a"]), new(4))
    either = json.dumps([{"tags": ["a"]}, {"tags": ["b"]}])

    assert found(caller, tag=["a", "b"]) == [3]
    assert found(caller, tag="b", type="U") == [2]
    assert found(caller, query=either) == [1, 2, 3]
    assert found(caller, query=either, reverse=True) == [3, 2, 1]
    assert found(caller, query="[{}]") == [1, 2, 3, 4]


def test_tags_are_compared_exactly(caller):
    tags = ["user:1", "user:10", "User:1", "user:1,user:10", "user:%", "a+b &c", "\u00e4", "a\u0308", "T"]
    caller.append("user:1", *(new(tag, tags=[tag]) for tag in tags))

    assert [found(caller, tag=tag) for tag in tags] == [[tag] for tag in tags]


@pytest.mark.parametrize("query", [{"tag": "a"}, {"query": '[{"tags": ["a"]}]'}])
def test_a_subscription_gets_past_and_live_matches(caller, query):
    caller.append("s", new(1, tags=["a"]), new(2, tags=["b"]))

    with caller.subscribe(**query) as subscription:
        events = subscription.events(1)
        caller.append("s", new(3), new(4, tags=["b", "a"]))
        events += subscription.events(1)

    assert [(each["data"], each["tags"]) for each in events] == [(1, ["a"]), (4, ["b", "a"])]


def test_only_the_last_forward_page_has_a_condition(caller):
    caller.append("s", *(new(tags=["a"]) for _ in range(3)))

    first = caller.get("/v1/read-all", tag="a", type="T", limit=2).json
    last = caller.get("/v1/read-all", tag="a", type="T", limit=2, after=first["checkpoint"]).json

    assert "condition" not in first
    assert last["condition"] == {"query": [{"types": ["T"], "tags": ["a"]}], "after": last["checkpoint"], "prefix": ""}
    assert "condition" not in caller.get("/v1/read-all", tag="a", reverse=True).json


def test_a_failed_condition_names_the_first_match_and_writes_nothing(caller):
    condition = caller.get("/v1/read-all", tag="a").json["condition"]
    caller.append("s", new(1), new(2, tags=["b", "a"]), new(3, tags=["a"]))
    appends = [{"stream": stream, "expected": 0, "events": [new()]} for stream in "tu"]

    one = caller.append("t", condition=condition)
    many = caller.post("/v1/append-many", {"appends": appends, "marks": {"m": 1}, "condition": condition})

    for answer in (one, many):
        assert (*answer.problem, answer.json["position"], answer.json["retriable"]) == (
            409,
            "ConditionFailed",
            2,
            False,
        )
    assert caller.get("/v1/marks").json["marks"] == {}
    assert caller.append("s", new(tags=["a"])).json["position"] == 4


def test_other_types_repeated_reads_and_matches_without_events_cause_no_conflict(caller):
    caller.append("s", new(tags=["a"]))
    query = json.dumps([{"types": ["T"], "tags": ["a"]}, {"tags": ["unused"]}])
    first, second = (caller.get("/v1/read-all", query=query).json["condition"] for _ in range(2))
    everything = caller.get("/v1/read-all", query="[{}]").json["condition"]

    assert caller.append("s", new(type="U", tags=["a"]), condition=second).status == 200
    assert caller.append("s", new(tags=["a"]), condition=first).status == 200
    assert caller.append("s", condition=everything).problem == (409, "ConditionFailed")


def test_a_repeated_request_gets_the_first_result_from_another_gateway(caller, make_caller):
    event = new(tags=["command:1"])

    first, again = (each.append("s", event, condition=never("command:1")) for each in (caller, make_caller()))

    assert (again.status, again.json) == (200, first.json)
    assert found(caller) == [1]


def test_a_repetition_for_another_seat_is_a_duplicate(caller):
    event = new(tags=["seat:1"]) | {"id": str(uuid4())}
    first = {"stream": "s", "expected": 0, "events": [event], "condition": never("seat:1")}
    second = first | {"events": [event | {"tags": ["seat:2"]}], "condition": never("seat:2")}
    assert caller.post("/v1/append", first).status == 200

    answer = caller.post("/v1/append", second)

    assert (*answer.problem, answer.json["id"]) == (400, "DuplicateEventId", event["id"])


def test_a_deleted_event_matches_no_condition(caller, store):
    caller.append("s", new(tags=["name:x"]), condition=never("name:x"))

    store.delete_stream("s", 1)

    assert caller.append("t", new(tags=["name:x"]), condition=never("name:x")).status == 200


def test_a_condition_in_a_partitioned_context_needs_a_partition_key(caller):
    partitioned = Caller(caller.url)
    whole, keyed = (partitioned.get("/v1/read-all", tag="a", prefix=each).json["condition"] for each in ("", "{k}"))

    answers = [partitioned.append("{k}s", new(tags=["a"]), condition=each) for each in (whole, keyed, keyed)]

    assert [each.problem for each in answers] == [(400, "CrossPartition"), (200, None), (409, "ConditionFailed")]


@pytest.mark.slow
def test_invalid_tags_and_conditions_are_refused(caller):
    events = [new(tags=tags) for tags in ("ab", "", {"a": 1}, 0, [1], [""], ["a\n"], [["a"]])]
    events.append(new(tags=["a"], metadata={"$tags": 1}))
    conditions = [{}, [], False, {"query": []}, {"query": [{"tag": ["a"]}]}, {"query": [{"tags": "a"}]}]
    conditions += [never("a") | {"after": after} for after in (-1, 9, 2**64, 1.5, True, "", "now")]
    nested = {"stream": "s", "expected": 0, "events": [new()], "condition": never("a")}

    answers = [caller.append("s", each) for each in events] + [
        caller.append("s", condition=each) for each in conditions
    ]
    answers.append(caller.append("s", condition=never("a"), idempotent=True))
    answers.append(caller.post("/v1/append-many", {"appends": [nested]}))

    assert [each.problem for each in answers] == [(400, "InvalidArgument")] * len(answers)
    assert caller.append("s", new(tags=list(map(str, range(33))))).problem == (413, "TooLarge")
    assert caller.append("s", condition=never(*map(str, range(65)))).problem == (413, "TooLarge")
    assert found(caller) == []


@pytest.mark.slow
def test_an_invalid_query_is_refused_instead_of_selecting_everything(caller):
    texts = (
        "",
        "[]",
        "null",
        "{}",
        "a",
        '[{"tag": ["a"]}]',
        '[{"tags": ["a"], "tags": []}]',
        "[" * 5000,
        r'[{"\ud800":1}]',
        r'[{"tags":["\ud800"]}]',
    )
    queries = [*({"query": text} for text in texts), {"tag": ""}, {"query": "[{}]", "tag": "a"}]

    for query in (*queries, {"stream": "s", "tag": "a"}, {"stream": "s", "query": "[]"}):
        assert (caller.get("/v1/read-all", **query).status, caller.subscribe_status(**query)) == (400, 400), query


@pytest.mark.slow
def test_of_writers_that_have_read_the_same_history_exactly_one_succeeds(caller):
    all_have_read = Barrier(WRITERS)

    def write(writer):
        condition = caller.get("/v1/read-all", tag="seat").json["condition"]
        all_have_read.wait(60)
        return caller.append(f"s{writer}", new(tags=["seat"]), condition=condition).status

    for _ in range(3):
        assert sorted(concurrently(write)) == [200] + [409] * (WRITERS - 1)


@pytest.mark.slow
def test_unrelated_writers_never_conflict_even_in_one_stream(caller):
    def write(writer):
        tags = [["shared", f"{writer}-{number}"] for number in range(15)]
        return [caller.append("s", new(tags=each), condition=never(*each)).status for each in tags]

    assert concurrently(write) == [[200] * 15] * WRITERS
    assert len(found(caller, tag="shared")) == 15 * WRITERS


@pytest.mark.slow
def test_random_concurrent_conditions_are_decided_as_the_final_log_says(make_caller):
    callers = make_caller(), make_caller()

    def command(caller, random):
        def some(names):
            return random.sample(names, random.randint(0, 2))

        query = [{"types": some("TUV"), "tags": some("abcde")} for _ in range(random.randint(1, 2))]
        page = caller.get("/v1/read-all", query=json.dumps(query)).json
        seen = [event["position"] for event in page["events"]]
        condition = random.choice([page["condition"], {"query": query, "after": max(seen, default=None)}])
        events = [new(type=random.choice("TUV"), tags=some("abcde")) for _ in range(random.randint(1, 2))]
        return query, seen, events[0]["id"], caller.append(random.choice("st"), *events, condition=condition)

    def selects(match, event):
        return event["type"] in (match["types"] or "TUV") and set(match["tags"]) <= set(event.get("tags", ()))

    histories = concurrently(lambda writer: [command(callers[writer % 2], Random(f"{writer} {n}")) for n in range(20)])

    log = callers[0].get("/v1/read-all").json["events"]
    positions = {event["id"]: event["position"] for event in log}
    commands = [each for history in histories for each in history]
    assert {answer.status for *_, answer in commands} == {200, 409}
    for query, seen, first_id, answer in commands:
        matches = [event["position"] for event in log if any(selects(match, event) for match in query)]
        if answer.status == 200:
            assert [each for each in matches if each < positions[first_id]] == seen
        else:
            assert first_id not in positions
            assert matches[: len(seen) + 1] == [*seen, answer.json["position"]]


def test_the_guides_program_prints_what_its_comments_say(memory, capsys):
    program = block("tags-find", "tags-unique")
    program = program.replace("rewind://127.0.0.1:7070", memory.url)

    exec(program, {})  # noqa: S102 - the guide's own code

    printed = capsys.readouterr().out.splitlines()
    assert printed
    assert printed == re.findall(r"print\(.*\)  # (.*)", program)


def test_the_example_limits_the_seats_and_stores_no_address_of_an_erased_student(memory, capsys, monkeypatch):
    monkeypatch.setenv("REWIND_SERVERS", memory.url)

    runpy.run_path(str(ROOT / "client/examples/seats.py"), run_name="__main__")

    assert capsys.readouterr().out == "joined joined full\njoined\nTrue False\n"


def test_a_condition_on_its_own_tag_makes_an_append_idempotent(memory):
    tag = "command:k-41"
    paid = rewind.NewEvent("FeePaid", b'{"cents": 500}', uuid5(NAMESPACE_URL, tag), tags=[tag])
    is_first = rewind.Condition(rewind.Match(tags=[tag]))

    with rewind.connect(memory.url) as cluster:
        store = cluster.with_context(cluster.create_context(uuid4().hex, ordered=True).name)

        assert [store.append("student-1", paid, condition=is_first).position for _ in range(2)] == [1, 1]


def test_a_read_with_a_partition_key_gives_a_condition_in_a_partitioned_context(memory):
    booked = rewind.NewEvent("Booked", b"{}", tags=["room:12"])

    with rewind.connect(memory.url) as tenants:
        history = tenants.read_all(prefix="{acme}", tags=["room:12"])

        assert list(history) == []
        assert tenants.append("{acme}booking-1", booked, condition=history.condition).version == 1


def test_the_guides_request_takes_a_name_once(caller):
    body = fitting("Append", json.loads(block("http-conditional-append")))

    first = caller.post("/v1/append", body)
    body["events"][0]["id"] = str(uuid4())

    assert first.status == 200
    assert caller.post("/v1/append", body).problem == (409, "ConditionFailed")
