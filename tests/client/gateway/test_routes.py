"""Appends and reads over HTTP have the meaning of the client's calls, and bad requests get problem documents."""

import json
from base64 import b64decode, b64encode
from datetime import datetime
from uuid import UUID, uuid4

import msgpack
import pytest
from gateways.running import DESCRIPTION, JSON, Caller, new

import rewind
from rewind import NewEvent
from rewind.gateway import subscribing
from rewind.gateway.limits import Limits
from rewind.gateway.polls import polling
from rewind.gateway.routes import json_routes
from rewind.packing import PackedMetadata

ODD_NAMES = ["a/b", "..", ".", "a+b c", "100%25", "a#b", "a?b=c&d", "größe/日本/😀", 'q"\\']
NUMBERS = b'{"price":1.10,"id":9007199254740993,"big":1E400,"text":"\\u00e9 \xc3\xa9"}'


def body_with(data: bytes, more: bytes = b"") -> bytes:
    event = b'{"id":"%b","type":"T","data":%b%b}' % (str(uuid4()).encode(), data, more)
    return b'{"stream":"s","any_version":true,"events":[%b]}' % event


def all_pages(caller, **query):
    pages = [caller.get("/v1/read-all", **query).json]
    while pages[-1]["more"]:
        pages.append(caller.get("/v1/read-all", **query | {"after": pages[-1]["checkpoint"]}).json)
    return pages


def test_an_appended_event_has_the_same_fields_in_python_and_over_http(caller, store):
    event = new({"book": "Momo"}, metadata={"user": "7", "n": [1, 2.5, None]})

    result = caller.append("order-1", event, expected=0).json
    page = caller.get("/v1/read", stream="order-1", consistency="any", at_least=result["token"]).json
    assert caller.get("/v1/read", stream="order-1", consistency="leader").json == page

    [stored], [read] = store.read("order-1"), page["events"]
    place = {
        "version": 1,
        "position": stored.position,
        "partition": stored.partition,
        "timestamp": str(stored.timestamp),
    }
    assert (stored.data, stored.id, stored.metadata) == (b'{"book":"Momo"}', UUID(event["id"]), event["metadata"])
    assert datetime.fromisoformat(read.pop("time")) == stored.time
    assert read == {"stream": "order-1", **event, **place}
    assert result == {**place, "token": page["token"]}
    assert [caller.get("/v1/version", stream=each).json["version"] for each in ("order-1", "none")] == [1, 0]
    assert caller.get("/v1/read", stream="none").json["events"] == []


def test_a_repeated_append_gets_its_first_answer_from_any_gateway(caller, make_caller, store):
    other, event, idempotent = make_caller(), new(), new()

    versioned = [each.append("s", event, expected=0).json for each in (caller, other)]
    unversioned = [each.append("s", idempotent, idempotent=True).json for each in (caller, other)]

    assert (versioned[0], unversioned[0]) == (versioned[1], unversioned[1])
    assert store.version("s") == 2


def test_a_conflict_names_the_stream_and_both_versions(caller):
    caller.append("s", new(), new())

    answer = caller.append("s", expected=1)

    assert answer.problem == (409, "WrongExpectedVersion")
    assert answer.json.items() >= {"stream": "s", "expected": 1, "actual": 2, "retriable": False}.items()


def test_an_append_with_a_mark_takes_effect_once(caller, store):
    appends = [{"stream": f"{{k}}{name}", "any_version": True, "events": [new()]} for name in "ab"]

    first, second = (caller.post("/v1/append-many", {"appends": appends, "marks": {"{k}m": 7}}) for _ in range(2))

    assert [each["version"] for each in first.json["results"]] == [1, 1]
    assert second.problem == (409, "StaleMark")
    assert second.json.items() >= {"name": "{k}m", "value": 7, "actual": 7}.items()
    assert caller.get("/v1/marks").json == {"marks": {"{k}m": 7}}
    assert store.version("{k}a") == 1


def test_streams_of_several_partitions_cannot_be_appended_to_together(caller):
    appends = [{"stream": f"s{number}", "expected": 0, "events": [new()]} for number in range(20)]

    assert caller.post("/v1/append-many", {"appends": appends}).problem == (400, "CrossPartition")


@pytest.mark.slow
def test_odd_names_go_from_python_to_http_and_back(caller, store):
    for name in ODD_NAMES:
        store.append(name, NewEvent(name, b"1"))

        [event] = caller.get("/v1/read", stream=name).json["events"]
        caller.append(event["stream"], new(type=event["type"]), expected=1)

        assert [each.type for each in store.read(name)] == [name, name]
        assert len(caller.get("/v1/read-all", prefix=name, type=name).json["events"]) == 2


def test_data_keeps_its_spelling_and_loses_only_white_space(caller, store):
    store.append("s", NewEvent("T", NUMBERS))
    caller.post("/v1/append", body_with(NUMBERS.replace(b",", b" ,\n ")))

    assert [event.data for event in store.read("s")] == [NUMBERS, NUMBERS]
    assert caller.get("/v1/read", stream="s").body.count(b'"data":' + NUMBERS) == 2


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff\x00", b'"\xff"', b"1 2", b"{", b"NaN", b'"a\nb"', b"[" * 100_000 + b"]" * 100_000, bytes(1 << 20)],
    ids=["empty", "binary", "latin", "two", "cut", "nan", "newline", "deep", "1MiB"],
)
def test_data_that_is_not_json_goes_to_http_and_back_as_base64(caller, store, data):
    store.append("s", NewEvent("T", data))

    [event] = caller.get("/v1/read", stream="s").json["events"]
    caller.append("copy", {name: event[name] for name in ("id", "type", "data_base64")})

    assert "data" not in event
    assert next(store.read("copy")).data == data


def test_json_of_1_mib_and_null_go_to_http_and_back(caller, store):
    datas = [b'"%b"' % (b"x" * ((1 << 20) - 2)), b"null"]
    store.append("s", [NewEvent("T", data) for data in datas])

    for page in all_pages(caller):
        for event in page["events"] if page["events"] and page["events"][0]["stream"] == "s" else ():
            caller.append("copy", new(event["data"]))

    assert [event.data for event in store.read("copy")] == datas


def test_base64_gives_the_exact_bytes_of_json(caller, store):
    store.append("s", NewEvent("T", b"{ }\n"))

    pages = [caller.get("/v1/read", stream="s", base64=True), caller.get("/v1/read-all", base64=True)]

    assert [b64decode(page.json["events"][0]["data_base64"]) for page in pages] == [b"{ }\n"] * 2


def test_metadata_that_json_cannot_hold_comes_as_base64(caller, store):
    packed = msgpack.packb({"raw": b"\xff"})
    store.append("s", NewEvent("T", b"1", metadata=PackedMetadata(packed)))

    [event] = caller.get("/v1/read", stream="s").json["events"]

    assert (event["metadata"], event["metadata_base64"]) == ({}, b64encode(packed).decode())


@pytest.mark.slow
def test_a_page_of_a_stream_ends_at_its_limit_or_with_the_event_that_passes_its_size(caller, store):
    store.append("s", [NewEvent("T", b'"%b"' % (b"x" * 400_000))] * 5)

    def page(**query):
        found = caller.get("/v1/read", stream="s", **query).json
        return [event["version"] for event in found["events"]], found["more"]

    assert [page(), page(after=3)] == [([1, 2, 3], True), ([4, 5], False)]
    assert page(limit=2) == ([1, 2], True)
    assert page(reverse=True, limit=2) == ([5, 4], True)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [True, False])
def test_the_pages_of_a_context_have_each_event_once(caller, store, ordered):
    for number in range(30):
        store.append(f"s{number % 7}", [NewEvent("T", b"%d" % (2 * number + half)) for half in (0, 1)])

    pages = all_pages(caller, limit=7, **({} if ordered else {"ordered": False}))

    numbers = [event["data"] for page in pages for event in page["events"]]
    assert (numbers if ordered else sorted(numbers)) == list(range(60))
    assert max(len(page["events"]) for page in pages) == 7


def test_a_read_of_a_context_takes_filters_times_and_reverse(caller, store):
    results = [store.append(name, NewEvent(kind, b"1")) for name, kind in (("a1", "A"), ("a2", "B"), ("b1", "C"))]

    def streams(**query):
        return [event["stream"] for event in caller.get("/v1/read-all", **query).json["events"]]

    assert streams(type=["A", "C"]) == ["a1", "b1"]
    assert streams(prefix="a", after="start") == ["a1", "a2"]
    assert streams(reverse=True, limit=2) == ["b1", "a2"]
    assert streams(until=results[1].timestamp) == ["a1", "a2"]
    assert streams(after=results[0].time.isoformat(), until=results[1].time.isoformat()) == ["a2"]


@pytest.mark.slow
def test_a_page_whose_time_is_up_ends_early_and_the_next_continues(make_caller, store):
    for number in range(6):
        store.append(f"s{number}", NewEvent("T", b'"%b"' % (b"x" * 700_000)))
    caller = make_caller(page_s=0.0001, page_bytes=1 << 30)

    pages = all_pages(caller, ordered=False)

    assert len(pages) > 1
    assert sorted(event["stream"] for page in pages for event in page["events"]) == [f"s{n}" for n in range(6)]


def test_a_context_that_was_deleted_and_created_again_is_served(caller, context, store):
    caller.append("s")
    store.delete_context(context)
    gone = caller.append("s")
    store.create_context(context)
    caller.append("s")
    store.delete_context(context)
    store.create_context(context)

    assert gone.problem == (404, "ContextNotFound")
    assert caller.append("s").json["version"] == 1


@pytest.mark.slow
def test_an_outage_is_a_retriable_503_and_not_an_empty_page(make_caller, memory):
    caller = make_caller(timeout=1, page_s=0.05)
    while caller.append("s").status != 200:
        pass

    with memory.unavailable():
        answers = [caller.append("s"), caller.get("/v1/read", stream="s"), caller.get("/v1/read-all")]

    assert [(each.status, each.json["retriable"], each.headers["retry-after"]) for each in answers] == [
        (503, True, "1")
    ] * 3


@pytest.mark.slow
def test_an_unknown_outcome_is_a_504_and_the_same_body_then_takes_effect_once(make_caller, memory, store):
    impatient, patient, event = make_caller(timeout=1), make_caller(), new()
    while impatient.append("warm-up").status != 200:
        pass

    with memory.outcome_unknown(written=True):
        unknown = impatient.append("warm-up", event, expected=store.version("warm-up"))
    again = patient.append("warm-up", event, expected=store.version("warm-up") - 1)

    assert (*unknown.problem, unknown.json["retriable"]) == (504, "OutcomeUnknown", False)
    assert again.status == 200
    assert [str(each.id) for each in store.read("warm-up")].count(event["id"]) == 1


def test_a_bug_is_a_500_whose_cause_is_only_in_the_log(caller, monkeypatch, caplog):
    monkeypatch.setattr(rewind.AsyncStore, "marks", lambda _: 1 / 0)

    answer = caller.get("/v1/marks")

    assert answer.problem == (500, "Internal")
    assert (b"division" in answer.body, "division" in caplog.text) == (False, True)


def appending(**fields):
    return json.dumps({"stream": "s", "any_version": True, "events": [new()]} | fields).encode()


BAD_BODIES = [
    (b"", 400, "truncated"),
    (b"[]", 400, "Expected `object`"),
    (appending(any_version=False), 400, "any_version"),
    (appending(expected=0), 400, "either"),
    (appending(any_version=False, expected=-1), 400, "expected"),
    (appending(any_version=False, expected=1 << 70), 400, "expected"),
    (appending(strem="s"), 400, "strem"),
    (appending(stream="a\nb"), 400, "stream"),
    (appending(events=[]), 400, "event"),
    (appending(events=[{"type": "T", "data": 1}]), 400, "`id`"),
    (appending(events=[new(id="7")]), 400, "UUID"),
    (appending(events=[new(data_base64="")]), 400, "either data or data_base64"),
    (appending(events=[{"id": str(uuid4()), "type": "T", "data_base64": "!"}]), 400, "base64"),
    (appending(events=[new(metadata=[1])]), 400, "metadata"),
    (appending(events=[new(metadata={"n": 1 << 64})]), 400, "metadata"),
    (appending(events=[new(metadata={"n": [[]] * 500_000})]), 413, "far over"),
    (appending(events=[new("x" * (1 << 20))]), 413, "limit"),
    (appending(events=[new()] * 4097), 413, "4096"),
    (body_with(b'"\xff"'), 400, "UTF-8"),
    (body_with(b"[" * 100_000 + b"]" * 100_000), 400, "nested"),
    (body_with(b"1", b',"metadata":{"n":1e999}'), 400, "metadata"),
]
BAD_QUERIES = [
    ("/v1/read", "missing"),
    ("/v1/read?stream=s&limt=1", "limt"),
    ("/v1/read?stream=s&stream=t", "2 times"),
    ("/v1/read?stream=%ff", "UTF-8"),
    ("/v1/read?stream=s&limit=0", "1 to 4096"),
    ("/v1/read?stream=s&limit=4097", "1 to 4096"),
    ("/v1/read?stream=s&after=-1", "after"),
    (f"/v1/read?stream=s&after={'9' * 5000}", "after"),
    ("/v1/read?stream=s&reverse=1", "neither true nor false"),
    ("/v1/read?stream=s&consistency=strong", "consistency"),
    ("/v1/read?stream=s&at_least=x", "token"),
    ("/v1/read-all?after=now", "/v1/subscribe"),
    ("/v1/read-all?after=yesterday", "after"),
    ("/v1/read-all?after=a/1/1:0", "checkpoint"),
    ("/v1/read-all?until=%C2%B2", "until"),
    ("/v1/read-all?after=2025-03-01T12:00:00+02:00", "%2B"),
    ("/v1/read-all?before=1-1", "reverse=true"),
    ("/v1/read-all?reverse=true&before=7", "before"),
    ("/v1/read?stream=s&before=0", "before"),
    ("/v1/read-all?until=soon", "until"),
    ("/v1/subscribe?after=a/1/1:0", "checkpoint"),
    ("/v1/subscribe?type=", "type"),
    ("/v1/marks?context=a%0d%0aSet-Cookie:%20b%1b", "context"),
]


def test_a_bad_body_is_refused_with_its_cause_and_writes_nothing(caller, store):
    for body, status, cause in BAD_BODIES:
        answer = caller.post("/v1/append", body)

        assert answer.problem == (status, "InvalidArgument" if status == 400 else "TooLarge"), body[:200]
        assert cause in answer.json["detail"], body[:200]
    assert (
        "idempotent" in caller.post("/v1/append-many", b'{"appends":[%b]}' % appending(idempotent=True)).json["detail"]
    )
    assert list(store.read_all()) == []


def test_a_bad_query_is_refused_with_its_cause_on_one_printable_line(caller):
    for target, cause in BAD_QUERIES:
        answer = Caller(caller.url).get(target)

        assert answer.problem == (400, "InvalidArgument"), target
        assert cause in answer.json["detail"]
        assert answer.json["detail"].isprintable()


def test_another_route_method_or_media_type_is_a_bad_request(caller):
    wrong_method = caller.get("/v1/append")

    assert caller.get("/v1/read/").problem == (404, "BadRequest")
    assert (*wrong_method.problem, wrong_method.headers["allow"]) == (405, "BadRequest", "POST")
    assert caller.request("POST", "/v1/append", appending(), {"Content-Type": "text/plain"}).problem == (
        415,
        "BadRequest",
    )
    assert (
        caller.request("POST", "/v1/append", appending(), {"Content-Type": "Application/JSON; charset=utf-8"}).status
        == 200
    )


def test_without_credentials_only_localhost_and_addresses_are_served_unless_insecure(caller, make_caller):
    def status(to, host):
        return to.request("POST", "/v1/append", appending(), JSON | {"Host": host}).status

    assert {status(caller, host) for host in ("localhost", "LOCALHOST:1", "127.0.0.1:7073", "[::1]:7073")} == {200}
    assert {status(caller, host) for host in ("shop.example", "localhost.example", "[", "")} == {421}
    assert status(make_caller(insecure=True), "shop.example") == 200


def test_the_description_has_exactly_the_routes_and_parameters_that_are_served(caller):
    served = {path: (each.method, each.parameters) for path, each in json_routes(Limits(), 1).items()}
    served[subscribing.PATH] = ("GET", subscribing.PARAMETERS)
    served[polling.PATH] = ("POST", polling.PARAMETERS)
    parameters = {
        f"#/components/parameters/{key}": each for key, each in DESCRIPTION["components"]["parameters"].items()
    }

    described = {
        path: (
            method.upper(),
            {parameters.get(each.get("$ref"), each)["name"] for each in operation["parameters"]}
            - {"Last-Event-ID", "Prefer"},
        )
        for path, methods in DESCRIPTION["paths"].items()
        for method, operation in methods.items()
        if path.startswith("/v1/")
    }

    assert described == {path: (method, {"context", *names}) for path, (method, names) in served.items()}
    assert caller.get("/openapi.json").json == DESCRIPTION
