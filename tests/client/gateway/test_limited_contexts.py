"""Contexts with limits, beside others in one gateway."""

import json
from contextlib import ExitStack, closing, contextmanager

from gateways.running import JSON, Caller, new
from waiting import until

from rewind.cli import program

BODY = json.dumps({"stream": "s", "any_version": True, "events": [new()]}).encode()


def limit(memory, context, *words):
    assert program.run(["--servers", memory.url, "context", "limit", context, *words]) == 0


@contextmanager
def two_held_appends(memory, context, caller):
    metrics = memory._node.state.metrics
    assert caller.append("s").status == 200

    with ExitStack() as stack:
        stack.callback(limit, memory, context, "--rate", "none")
        for count in range(metrics.append_requests, metrics.append_requests + 2):
            stack.enter_context(closing(caller.send("POST", "/v1/append", BODY, JSON)))
            until(lambda count=count: metrics.append_requests > count, "the append is held")
        yield


def facts(answer):
    return answer.status, *map(answer.json.get, ("code", "context", "limit"))


def test_a_problem_names_the_full_context_and_its_limit(memory, context, caller):
    limit(memory, context, "--max-bytes", "1B")

    until(lambda: caller.append("s").status != 200, "the context is full")

    assert facts(caller.append("s")) == (503, "StorageFull", context, "max_bytes")


def test_an_append_is_not_held_for_longer_than_its_caller_waits(memory, context, make_caller):
    limit(memory, context, "--rate", "1B")
    caller = make_caller(timeout=3000)
    assert caller.append("s").status == 200

    answer = caller.request("POST", "/v1/append", BODY, JSON | {"Prefer": "handling=strict, wait=1"})

    assert facts(answer) == (503, "Overloaded", context, "rate")


def test_an_append_behind_more_patient_ones_ends_within_a_fraction_of_a_second(memory, context, make_caller):
    limit(memory, context, "--rate", "1B")
    caller = make_caller(timeout=3000)

    with two_held_appends(memory, context, caller):
        answer = caller.request("POST", "/v1/append", BODY, JSON | {"Prefer": "wait=0.095"})

    assert answer.json["retriable"]
    assert "not taken within 0.095 s" in answer.json["detail"]


def test_held_appends_leave_room_for_other_contexts_and_for_reads(memory, context, make_caller):
    limit(memory, context, "--rate", "1B")
    caller = make_caller(requests=4, timeout=3000)

    with two_held_appends(memory, context, caller):
        assert facts(caller.append("s")) == (503, "Overloaded", context, "rate")
        assert Caller(caller.url).append("s").status == caller.get("/v1/version", stream="s").status == 200
