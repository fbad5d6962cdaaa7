"""Callers that stall: the memory that they hold together, and events that are erased while they wait."""

import http.client
import socket
import tracemalloc
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from gateways.running import Caller, Subscription

from rewind import NewEvent
from rewind.core.base.rows import EventList
from rewind.core.feed import Batch
from rewind.core.reading import rereader
from rewind.gateway import connections
from rewind.gateway import memory as accounting
from rewind.gateway.limits import MB

TCP_NOTSENT_LOWAT = 25  # of <linux/tcp.h>


def large(size: int) -> NewEvent:
    return NewEvent("T", b'"%b secret"' % (b"x" * size))


@contextmanager
def stalled(caller, path, **query):
    """Yield a response whose connection has small buffers."""
    with closing(http.client.HTTPConnection(*caller.address)) as connection:
        connection.sock = caller.connect(stalling=True)
        connection.request("GET", f"{path}?{urlencode(query)}")
        with connection.getresponse() as response:
            yield response


def places(events):
    return sorted((event["stream"], event["version"]) for event in events)


def test_the_kernel_keeps_little_for_a_caller_that_does_not_read(make_caller, context, store, monkeypatch):
    transports, begin = [], connections.Connection.connection_made
    monkeypatch.setattr(
        connections.Connection, "connection_made", lambda self, new: (transports.append(new), begin(self, new))
    )
    store.append("s", large(10))

    with make_caller().stall("/v1/subscribe", context=context):
        limit = transports[-1].get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT)

    assert limit == connections.UNSENT_BYTES_MAX


@pytest.mark.slow
@pytest.mark.parametrize("query", [{}, {"ordered": "false"}, {"stream": "s"}], ids=["ordered", "unordered", "stream"])
def test_stalled_subscribers_share_one_limit_and_miss_nothing(make_caller, context, store, query):
    caller = make_caller(subscribers_bytes=12 * MB)
    store.append("s", [large(100_000)] * 15)

    with ExitStack() as stack:
        tracemalloc.start()
        stack.callback(tracemalloc.stop)
        slow = [
            Subscription(stack.enter_context(stalled(caller, "/v1/subscribe", context=context, **query)))
            for _ in range(12)
        ]
        begun = [each.events(1) for each in slow]
        held_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        with caller.subscribe(**query) as active:
            everything = active.events(15)

        assert held_bytes < 14 * MB  # This includes the node's cache. Without a limit it is over 20 MB.
        assert places(begun[0] + slow[0].events(14)) == places(everything) == [("s", n) for n in range(1, 16)]


@pytest.mark.slow
def test_subscribers_that_are_suspended_again_and_again_get_each_event_once(make_caller, store, monkeypatch):
    monkeypatch.setattr(accounting, "TURN_S", 0)
    caller = make_caller(subscribers_bytes=2 * MB)

    with caller.subscribe() as first, caller.subscribe(ordered=False) as second, caller.subscribe(after="now") as third:
        for number in range(10):
            store.append(f"s{number}", [large(10_000)] * 6)

        for each in (third, second, first):
            assert places(each.events(60)) == sorted((event.stream, event.version) for event in store.read_all())


@pytest.mark.usefixtures("parser")
def test_the_longest_stalled_subscriber_is_dropped_if_messages_leave_no_room(make_caller, context, store, monkeypatch):
    monkeypatch.setattr(accounting, "DROP_S", 0)
    caller = make_caller(subscribers_bytes=2 * MB)
    store.append("s", large(800_000))

    with stalled(caller, "/v1/subscribe", context=context) as response:
        response.read(1000)
        with caller.subscribe() as active:
            assert len(active.events(1)) == 1

        with pytest.raises(ConnectionResetError):
            response.read()


@pytest.mark.slow
def test_128_subscribers_leave_room_for_another_by_default(memory, context, store, start):
    caller = Caller(start("--servers", memory.url, "gateway", "--listen", "127.0.0.1:0").url(), context)
    store.append("s", NewEvent("T", b"1"))

    with ExitStack() as stack:
        for _ in range(128):
            stack.enter_context(caller.stall("/v1/subscribe", stream="s"))
        assert len(stack.enter_context(caller.subscribe()).events(1)) == 1


def test_the_last_page_that_was_read_again_is_counted(store):
    store.append("s", large(100_000))
    page = rereader.Page(range(1, 2), {1: next(store.read("s"))}, 0, rereader.CopyLease(0))
    batch = Batch(SimpleNamespace(partition=1), EventList(1, [], 0), 0, 0, None, reread=SimpleNamespace(result=page))
    buffered = accounting.Buffered([1])

    buffered.add(batch)
    buffered.add(batch)

    assert 100_000 < buffered.peak_bytes < 200_000


def test_a_subscriber_that_exceeds_the_limit_alone_is_told_the_option(make_caller, store):
    store.append("s", large(800_000))

    with make_caller(subscribers_bytes=MB).subscribe() as subscription:
        subscription.wait_for_end()

    assert "--subscriber-memory" in subscription.problem["detail"]


@pytest.mark.parametrize("path", ["/v1/subscribe", "/v1/read-all"])
@pytest.mark.parametrize("change", ["erase", "delete", "erase another"])
@pytest.mark.usefixtures("parser")
def test_an_event_that_is_erased_while_its_page_waits_is_not_sent(make_caller, context, store, path, change):
    store.append("s", [NewEvent("T", b"1"), large(400_000)])
    received = b""

    with stalled(make_caller(copy_age_s=0), path, context=context) as response, suppress(ConnectionResetError):
        response.read(2000)
        if change == "delete":
            store.delete_stream("s")
        else:
            store.erase("s", [2 if change == "erase" else 1])
        received = response.readline()

    assert (b"secret" in received) == (change == "erase another")


@pytest.mark.parametrize("base64", [False, True])
def test_pages_that_are_read_again_arrive_whole_whatever_their_events_are(make_caller, store, base64):
    for stream in ("plain", 'a "\\",\u2028"version":7 ü'):
        tagged = NewEvent("T", '"\u2028"'.encode(), metadata={"a": [1.5]}, tags=["t"])
        store.append(stream, [tagged, NewEvent("T", b"\xff"), large(70_000), large(1), NewEvent("T", b'{"a":1,"b":2}')])
        store.erase(stream, [4])
        store.erase_fields(stream, [5], ["a"])
    fresh, stale = make_caller(), make_caller(copy_age_s=0)

    events = fresh.get("/v1/read-all", base64=base64).json["events"]

    assert stale.get("/v1/read-all", base64=base64).json["events"] == events
    with stale.subscribe(base64=base64) as subscription:
        assert subscription.events(14) == events
