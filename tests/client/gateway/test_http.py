"""HTTP and JSON as ordinary tools send and read them."""

import gzip
import http.client
import json
import re
from contextlib import ExitStack, closing

import pytest
from gateways.running import DESCRIPTION, JSON, Caller, in_thread, new

from rewind import NewEvent, errors
from rewind.gateway.problems import STATUS_BY_ERROR

GZIP = {"Content-Encoding": "gzip"}


def body_of(data="Grüße €", **fields) -> str:
    body = {"stream": "s", "any_version": True, "events": [new(data, **fields)]}
    return json.dumps(body, ensure_ascii=False, indent=2).replace("\n", "\r\n")


@pytest.mark.slow
def test_a_body_gives_the_same_event_in_each_encoding_and_with_gzip(caller, store):
    text = body_of()
    bodies = [
        *((text.encode(name), {}) for name in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")),
        (text.encode("cp1252"), {"Content-Type": 'application/json; charset="Windows-1252"'}),
        (text.encode(), {"Content-Type": "application/json; charset=ISO-8859-1", "Content-Encoding": "UTF-8"}),
        (gzip.compress(text.encode("utf-16")), GZIP),
        (gzip.compress(text[:9].encode()) + gzip.compress(text[9:].encode()), {"Content-Encoding": "X-Gzip"}),
        (gzip.compress(text.encode()), {}),
    ]

    for body, headers in bodies:
        assert caller.request("POST", "/v1/append", body, JSON | headers).status == 200

    assert [event.data.decode() for event in store.read("s")] == ['"Grüße €"'] * len(bodies)


@pytest.mark.slow
def test_a_body_that_cannot_be_stored_as_sent_is_refused_with_its_cause(caller, store):
    plain = body_of("X", metadata={"n": "Y"}).encode()
    refusals = [
        (gzip.compress(plain)[:-3], GZIP, 400, "gzip"),
        (plain, GZIP, 400, "gzip"),
        (gzip.compress(bytes(1 << 20)) * 2000, GZIP, 413, "decompressed"),
        (plain, {"Content-Encoding": "br"}, 415, "Content-Encoding"),
        (body_of().encode("cp1252"), {}, 400, "charset=windows-1252"),
        (body_of().encode("utf-16")[:-1], {}, 400, "UTF-16"),
        (plain.replace(b"X", rb"\ud83d\ude00 \\ud800 \ud83e"), {}, 400, "ud83e at byte"),
        (plain.replace(b"Y", rb"\uDE00"), {}, 400, "surrogate"),
        (plain.replace(b'"s"', rb'"\ud83d\n"'), {}, 400, "surrogate"),
        (plain.replace(b'"Y"', b"0.12345678901234567890123"), {}, 400, "digits"),
        (plain.replace(b'"Y"', b'1,"n":2'), {}, 400, "twice"),
    ]

    for body, headers, status, cause in refusals:
        answer = caller.request("POST", "/v1/append", body, JSON | headers)
        assert (answer.status, cause in answer.json["detail"]) == (status, True), answer.json

    assert store.version("s") == 0


@pytest.mark.slow
@pytest.mark.usefixtures("parser")
def test_an_early_refusal_reaches_a_caller_that_is_still_sending_and_asks_to_close(caller):
    body, close = bytes(13 << 20), {"Connection": "close"}

    for path, headers, status in (("/v1/append", JSON, 413), ("/v1/append", {}, 415), ("/other", JSON, 404)):
        assert caller.request("POST", path, body, headers | close).status == status


@pytest.mark.usefixtures("parser")
def test_head_and_absolute_urls_work_on_one_connection(caller):
    requests = [
        ("HEAD", "/v1/subscribe", 200),
        ("HEAD", "/v1/read?stream=s", 200),
        ("HEAD", "/v1/append", 405),
        ("HEAD", "/livez", 200),
        ("GET", "http://localhost/v1/version?stream=s", 200),
        ("GET", "http://shop.example/livez", 421),
    ]

    with closing(http.client.HTTPConnection(*caller.address)) as connection:
        for method, target, status in requests:
            connection.request(method, target, headers={"Host": "localhost"})
            with connection.getresponse() as response:
                assert (response.status, bool(response.read())) == (status, method == "GET")


@pytest.mark.parametrize(("sent", "given"), [(str(2**53 - 1), 2**53 - 1), (2**53, str(2**53))])
def test_a_mark_that_javascript_would_round_is_text(caller, sent, given):
    _, stale = (caller.post("/v1/append-many", {"appends": [], "marks": {"m": sent}}).json for _ in range(2))

    assert [caller.get("/v1/marks").json["marks"]["m"], stale["value"], stale["actual"]] == [given] * 3


def test_no_advice_is_in_terms_of_python(caller):
    event = new()
    answers = [
        caller.get("/v1/read-all", reverse=True, ordered=False),
        caller.get("/v1/read-all", consistency="any"),
        caller.get("/v1/read-all", after=5),
        caller.get("/v1/read-all", until=1_700_000_000_000),
        caller.get("/v1/read-all", type=list(range(300))),
        caller.get("/v1/subscribe", after="2040-01-01T00:00:00Z"),
        caller.append("s", event, event, idempotent=True),
        caller.append("s", expected=2**63),
        caller.post("/v1/append-many", {"appends": []}),
    ]

    for answer in answers:
        assert not re.search(r'True|False|None|NOW|ANY|datetime|="|append_many', answer.json.get("detail", ""))


def test_the_description_lists_the_code_of_every_error():
    kinds = [each for each in vars(errors).values() if isinstance(each, type)]
    codes = {each.__name__ for each in kinds if issubclass(each, tuple(STATUS_BY_ERROR))}

    listed = DESCRIPTION["components"]["schemas"]["Problem"]["properties"]["code"]["enum"]
    assert set(listed) == codes | {"BadRequest", "Unauthenticated", "Internal", "WrongGateway"}


def test_a_message_is_one_line_for_readers_that_know_the_separators_of_unicode(caller, store):
    text = "Å\x85\u2028\u2029"
    caller.append("s", new(text, metadata={text: text}))
    store.append("s", NewEvent("T", f'"{text}"'.encode()))

    with caller.subscribe() as subscription:
        [line] = next(each for each in subscription.response if b'"stream"' in each).decode().splitlines()

    first, second = json.loads(line.removeprefix("data: "))["events"]
    assert (first["metadata"], second["data"]) == ({text: text}, text)


@pytest.mark.usefixtures("parser")
def test_a_shutdown_sends_a_problem_and_breaks_the_subscription_off(memory, caplog):
    with ExitStack() as stack:
        with in_thread(memory.url) as url:
            subscription = stack.enter_context(Caller(url).subscribe())
            subscription.page()

        with pytest.raises(http.client.IncompleteRead) as broken:
            subscription.response.read()

    assert b"event: problem" in broken.value.partial
    assert "ERROR" not in caplog.text
