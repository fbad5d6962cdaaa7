"""Every kind of running reader gets `EventsLost` when a real node is put back to a snapshot."""

import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from app_examples.domain import CODEC, append
from gateways.running import Caller, in_thread
from gateways.workers import Worker, receipts
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.runbook import put_back, take_snapshot
from waiting import until

import rewind
from rewind.app import Memory, Projection

pytestmark = pytest.mark.processes

LOST = 5  # events


def take(reader, count):
    """Return so many events of a subscription or a group."""
    found, give_up_s = [], time.monotonic() + WAIT_MAX_S
    while len(found) < count:
        assert time.monotonic() < give_up_s
        found += reader.poll(count - len(found), 1)
        for each in found if isinstance(reader, rewind.Group) else ():
            each.ack()
    return found


def page_with(number, next_page):
    """Return the next page of the gateway that has the event with this number."""
    return next(page for page in iter(next_page, None) if {"n": number} in [each["data"] for each in page["events"]])


@pytest.mark.parametrize("later", [0, 2 * LOST], ids=["the node is behind", "new events have passed"])
def test_every_reader_gets_the_error_and_no_later_event(make_cluster, monkeypatch, later):
    monkeypatch.setattr("rewind.gateway.polls.polling.IDLE_S", WAIT_MAX_S)  # A real worker would go on polling.
    cluster = make_cluster(1, partitions=2).serve()
    (node,) = cluster.nodes
    with ExitStack() as stack:
        store = stack.enter_context(rewind.connect(cluster.url, timeout=WAIT_MAX_S))
        caller = Caller(stack.enter_context(in_thread(cluster.servers)))
        subscriptions = store.subscribe(), store.subscribe(ordered=True), store.subscribe_stream("s")
        readers = [stack.enter_context(each) for each in (*subscriptions, store.group("mailer"))]
        view = Projection(store, "view", CODEC, Memory(list), lambda seen, value, _: seen.append(value.n)).__enter__()
        sent, worker = stack.enter_context(caller.subscribe()), Worker(caller)

        def poll():
            page = worker.poll().json
            worker.answer(ack=receipts(page["events"]))
            return page

        def deliver(*numbers):
            view.wait_for(append(store, "s", *numbers).token, timeout=WAIT_MAX_S)
            for reader in readers:
                take(reader, len(numbers))
            return page_with(numbers[-1], sent.page), page_with(numbers[-1], poll)

        deliver(0)
        take_snapshot(cluster, node)
        page, polled = deliver(*range(1, LOST + 1))
        put_back(cluster, node)
        if later:  # No reader finds the node at these other ports.
            elsewhere = make_cluster(1, partitions=2).serve()
            with rewind.connect(elsewhere.url, timeout=WAIT_MAX_S) as writer:
                append(writer, "s", *range(100, 100 + later))
            elsewhere.stop()
        cluster.serve()

        for reader in readers:
            with pytest.raises(rewind.EventsLost):
                take(reader, 1)
        until(lambda: isinstance(view.error, rewind.EventsLost), "the projection has the error")
        with pytest.raises(rewind.EventsLost):
            view.__exit__(None)
        while rest := sent.page():
            assert not rest["events"]
        assert (sent.problem["status"], sent.problem["code"]) == (410, "EventsLost")
        while (answer := worker.poll(wait=1)).status in (200, 503):
            assert not answer.json.get("events")
        assert answer.problem == worker.poll(seen=polled["seen"]).problem == (410, "EventsLost")
        assert caller.subscribe_status(after=page["checkpoint"], seen=page["seen"]) == 410


def begin_second_history(cluster):
    put_back(cluster, cluster.nodes[0])
    with rewind.connect(cluster.serve().url, timeout=WAIT_MAX_S) as writer:
        append(writer, "s", *range(100, 100 + 2 * LOST))


def test_a_projection_that_retries_during_the_revert_gets_the_error_and_no_later_event(make_cluster, tmp_path):
    cluster, applied, outage = make_cluster(1, partitions=2).serve(), [], []

    @contextmanager
    def begin():
        if outage:
            raise sqlite3.OperationalError("the database is away")
        with closing(sqlite3.connect(tmp_path / "view.db")) as database, database:
            database.execute("BEGIN IMMEDIATE")
            yield database

    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        view = Projection(store, "view", CODEC, begin, lambda _, value, __: applied.append(value.n)).__enter__()
        take_snapshot(cluster, cluster.nodes[0])
        view.wait_for(append(store, "s", *range(LOST)).token, timeout=WAIT_MAX_S)
        outage.append(True)
        until(lambda: isinstance(view.error, sqlite3.OperationalError), "the projection retries")
        begin_second_history(cluster)

        outage.clear()
        until(lambda: not view.is_running or len(applied) > LOST, "the projection has tried again")

        with pytest.raises(rewind.EventsLost):
            view.__exit__(None)
    assert applied == list(range(LOST))


@pytest.mark.parametrize("is_shared", [False, True], ids=["own feeds", "shared feeds"])
def test_a_subscriber_that_returns_to_the_gateway_is_refused_if_its_filter_has_passed_lost_events(
    make_cluster, monkeypatch, is_shared
):
    if is_shared:
        monkeypatch.setattr("rewind.core.subscriptions.DEDICATED_FEEDS_MAX", 0)
    cluster = make_cluster(1, partitions=2).serve()
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store, in_thread(cluster.servers) as url:
        append(store, "wanted", 0)
        take_snapshot(cluster, cluster.nodes[0])
        token = append(store, "s", *range(LOST)).token
        with Caller(url).subscribe(prefix="wanted", ordered="false") as sent:
            page = next(page for page in iter(sent.page, None) if rewind.has_reached(page["checkpoint"], token))

    begin_second_history(cluster)

    with in_thread(cluster.servers) as url:
        assert Caller(url).subscribe_status(prefix="wanted", after=page["checkpoint"], seen=page["seen"]) == 410
