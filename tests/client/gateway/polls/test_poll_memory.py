"""The memory of a gateway whose consumer groups meet large appends."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest
from gateways.running import Caller
from gateways.workers import Worker, places, receipts
from waiting import until

from rewind import NewEvent
from rewind.gateway.limits import MB
from rewind.gateway.polls import membership

GROUPS = 8
WAITING = 512
LIMIT_MB = 64
VERSIONS = 7


def large(stream):
    return [NewEvent("T", b'"%b %d%b"' % (stream.encode(), each, b" " * MB)) for each in range(1, VERSIONS + 1)]


def one_stream_in_each_partition(store):
    return list({store.partition_of(f"s{number}"): f"s{number}" for number in range(30)}.values())


def peak_bytes(program):
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{program.process.pid}/status").read_text("utf-8"))[1])


@pytest.mark.slow
def test_waiting_polls_and_large_appends_stay_within_the_limit_and_lose_nothing(memory, context, store, start):
    gateway = start("--servers", memory.url, "gateway", "--listen", "127.0.0.1:0", "--subscriber-memory", LIMIT_MB)
    caller, streams = Caller(gateway.url(), context), one_stream_in_each_partition(store)
    handled, stopping = {f"g{number}": [] for number in range(GROUPS)}, threading.Event()

    def work(group):
        worker = Worker(caller, group, wait=50)
        while not stopping.is_set():
            answer = worker.poll()
            assert answer.status in (200, 503), answer.json
            if events := answer.json.get("events"):
                assert [each["data"].split() for each in events] == [[name, str(at)] for name, at, _ in places(events)]
                handled[group] += places(events)
                assert worker.answer(ack=receipts(events)) == []
            del answer, events

    with ThreadPoolExecutor(WAITING) as pool:
        workers = [pool.submit(work, f"g{number % GROUPS}") for number in range(WAITING)]
        try:
            until(lambda: Worker(caller, "g0").poll(wait=0).problem == (503, "Overloaded"), "all polls wait")
            idle_bytes = peak_bytes(gateway)
            for stream in streams:
                store.append(stream, large(stream))
            until(lambda: [each.lag for each in store.groups()] == [0] * GROUPS, "all is acknowledged", limit_s=240)
            grown_bytes = peak_bytes(gateway) - idle_bytes
        finally:
            stopping.set()
            gateway.terminate()

    assert [each.exception() for each in workers if isinstance(each.exception(), AssertionError)] == []
    expected = sorted((stream, version, 1) for stream in streams for version in range(1, VERSIONS + 1))
    assert [sorted(each, key=lambda place: place[0]) for each in handled.values()] == [expected] * GROUPS
    assert (
        grown_bytes < 2 * LIMIT_MB * MB
    )  # The pages on their way come on top. Without a limit, each group would take 42 MB.


@pytest.mark.slow
@pytest.mark.usefixtures("not_waiting_for_answers")
def test_a_group_whose_next_append_cannot_fit_gets_an_error_that_names_the_option(store, make_caller):
    store.append("s", large("s"))
    worker, answers = Worker(make_caller(subscribers_bytes=5 * MB)), []

    until(lambda: answers.append(worker.poll(wait=5)) or answers[-1].status != 200, "the poll fails")

    assert answers[-1].problem == (503, "Overloaded")
    assert "--subscriber-memory" in answers[-1].json["detail"]


@pytest.mark.usefixtures("not_waiting_for_answers")
def test_a_membership_whose_leases_alone_fill_the_memory_gives_way_and_loses_nothing(
    store, make_caller, monkeypatch, caplog
):
    streams = [f"{{key}}{number}" for number in range(10)]
    store.append_many([(stream, [NewEvent("T", b"1")], 0) for stream in streams])
    caller = make_caller(subscribers_bytes=2 * MB)
    busy = Worker(caller, "busy")
    held = busy.take(len(streams))

    def has_left():
        return not store.group_status("busy").members

    with monkeypatch.context() as patch:
        patch.setattr(membership, "OPEN_EVENT_BYTES", MB // 4)
        until(lambda: Worker(caller, f"new-{uuid4()}").page(limit=1) and has_left(), "the gateway has left")

    assert "leaving group 'busy'" in caplog.text
    assert busy.answer(ack=receipts(held)) == receipts(held)
    again = []
    while len(again) < len(streams):
        again += busy.page(limit=1)
        assert busy.answer(ack=receipts(again[-1:])) == []
    assert places(again) == places(held)
