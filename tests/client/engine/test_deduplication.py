"""Deduplication of retries after `OutcomeUnknown`: with both stores, over real sockets."""

import asyncio
import gc
import pickle
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from waiting import until

import rewind
from rewind import ANY, NewEvent, OutcomeUnknown, Unavailable, WrongExpectedVersion

SOON = 0.2  # seconds that an append is given which nobody answers
PAID = NewEvent("Paid", b"{}")  # as programs have them: one object for whoever needs it
WAYS = ["append", "submit", "append_many"]


class Cluster:
    """A fake cluster whose nodes stop and go on."""

    def __init__(self, server: Any) -> None:
        self.server = server
        self.addresses = server.addresses
        self.cluster = server.cluster

    def stop(self) -> None:
        for node in self.cluster.nodes:
            node.paused = True

    def go_on(self) -> None:
        """Let the nodes handle everything that was sent to them meanwhile."""
        for node in self.cluster.nodes:
            self.server.do(lambda node=node: [(node, *answer) for answer in node.resume(0)])


@pytest.fixture
def cluster(server: Any) -> Cluster:
    return Cluster(server)


@pytest.fixture
def store(cluster: Cluster) -> Iterator[rewind.Store]:
    with rewind.connect(cluster.addresses) as store:
        store.append("s", NewEvent("First", b""))
        yield store


def make(store: Any, way: str, events: Any, expected: int, timeout: float | None = None) -> Any:
    """Append with the blocking store."""
    if way == "append_many":
        (result,) = store.append_many([("s", events, expected)], timeout=timeout)
        return result
    made = getattr(store, way)("s", events, expected, timeout=timeout)
    return made.result() if way == "submit" else made


async def make_async(store: Any, way: str, events: Any, expected: int, timeout: float | None = None) -> Any:  # noqa: ASYNC109 - the store's own
    """Append with the asyncio store."""
    if way == "append_many":
        (result,) = await store.append_many([("s", events, expected)], timeout=timeout)
        return result
    made = await getattr(store, way)("s", events, expected, timeout=timeout)
    return await made if way == "submit" else made


def give_up(cluster: Cluster, store: Any, events: Any = PAID, expected: int = 1, way: str = "append") -> OutcomeUnknown:
    """Make an append that the nodes commit after its caller got `OutcomeUnknown`."""
    cluster.stop()
    with pytest.raises(OutcomeUnknown) as caught:
        make(store, way, events, expected, SOON)
    cluster.go_on()
    return caught.value


@pytest.mark.parametrize("expected", [1, ANY])
@pytest.mark.parametrize("way", WAYS)
def test_the_same_events_appended_again_take_effect_once(
    cluster: Cluster, store: rewind.Store, way: str, expected: int
) -> None:
    events = [PAID, PAID, NewEvent("Sent", b"{}")]
    give_up(cluster, store, events, expected, way)

    result = make(store, way, list(events), expected)

    assert result.version == 4
    assert store.version("s") == 4


@pytest.mark.parametrize(("way", "expected"), [("append", 1), ("append", ANY), ("submit", ANY), ("append_many", ANY)])
def test_the_same_events_appended_again_by_a_task_take_effect_once(cluster: Cluster, way: str, expected: int) -> None:
    async def run() -> None:
        async with rewind.connect_async(cluster.addresses) as store:
            await store.append("s", NewEvent("First", b""))
            cluster.stop()
            with pytest.raises(OutcomeUnknown):
                await make_async(store, way, PAID, expected, SOON)
            cluster.go_on()

            result = await make_async(store, way, PAID, expected)

            assert result.version == 2
            assert await store.version("s") == 2

    asyncio.run(run())


def test_a_task_that_submits_to_the_blocking_store_is_known_again(cluster: Cluster, store: rewind.Store) -> None:
    async def run() -> None:
        give_up(cluster, store, expected=ANY, way="submit")
        await asyncio.wrap_future(store.submit("s", PAID))

    asyncio.run(run())

    assert store.version("s") == 2


def test_an_attempt_after_attempts_in_vain_takes_effect_once(cluster: Cluster, store: rewind.Store) -> None:
    cluster.stop()
    for _ in range(3):
        with pytest.raises(OutcomeUnknown):
            store.append("s", PAID, timeout=SOON)
    cluster.go_on()

    result = store.append("s", PAID)

    assert (result.version, store.version("s")) == (2, 2)


def test_a_reused_event_is_a_new_append_once_the_retry_has_completed(cluster: Cluster, store: rewind.Store) -> None:
    give_up(cluster, store, expected=ANY)
    store.append("s", PAID)

    results = [store.append("s", PAID), store.append("s", PAID)]

    assert [result.version for result in results] == [3, 4]


def test_another_thread_that_appends_the_same_constant_is_refused(cluster: Cluster, store: rewind.Store) -> None:
    give_up(cluster, store)

    with ThreadPoolExecutor(1) as other, pytest.raises(WrongExpectedVersion):
        other.submit(store.append, "s", PAID, 1).result()

    assert store.append("s", PAID, 1).version == 2  # whose append it was


def test_another_thread_that_appends_the_same_constant_adds_its_own(cluster: Cluster, store: rewind.Store) -> None:
    give_up(cluster, store, expected=ANY)

    with ThreadPoolExecutor(1) as other:
        theirs = other.submit(store.append, "s", PAID).result()
    ours = store.append("s", PAID)

    assert {theirs.version, ours.version} == {2, 3}
    assert store.version("s") == 3


def test_a_thread_that_begins_after_another_has_ended_is_not_taken_for_it(
    cluster: Cluster, store: rewind.Store
) -> None:
    def run(work: Callable[[], Any]) -> None:
        thread = threading.Thread(target=work)  # the system gives it the number of the last one
        thread.start()
        thread.join()

    run(lambda: give_up(cluster, store, expected=ANY))
    run(lambda: store.append("s", PAID))

    assert store.version("s") == 3


@pytest.mark.parametrize("way", ["append", "submit"])
def test_another_task_that_appends_the_same_constant_is_refused(cluster: Cluster, way: str) -> None:
    async def run() -> None:
        async with rewind.connect_async(cluster.addresses) as store:
            await store.append("s", NewEvent("First", b""))
            cluster.stop()
            with pytest.raises(OutcomeUnknown):
                await make_async(store, way, PAID, 1, SOON)
            cluster.go_on()

            with pytest.raises(WrongExpectedVersion):
                await asyncio.create_task(make_async(store, way, PAID, 1))

            assert (await make_async(store, way, PAID, 1)).version == 2

    asyncio.run(run())


def test_an_equal_event_is_another_one(cluster: Cluster, store: rewind.Store) -> None:
    give_up(cluster, store, NewEvent("Paid", b"{}"))

    with pytest.raises(WrongExpectedVersion):
        store.append("s", NewEvent("Paid", b"{}"), 1)


def test_the_same_events_with_another_expectation_are_another_append(cluster: Cluster, store: rewind.Store) -> None:
    give_up(cluster, store, expected=ANY)

    result = store.append("s", PAID, expected=2)

    assert result.version == 3


@pytest.mark.parametrize("expected", [1, ANY])
def test_what_the_error_holds_is_known_again_from_any_thread(
    cluster: Cluster, store: rewind.Store, expected: int
) -> None:
    error = give_up(cluster, store, NewEvent("Paid", b"1", metadata={"user": "7"}), expected)

    with ThreadPoolExecutor(1) as other:
        (result,) = other.submit(store.append_many, error.parts).result()

    assert result.version == store.version("s") == 2
    ((stream, (event,), reported),) = error.parts
    assert (stream, event.type, event.data, event.metadata, reported) == ("s", "Paid", b"1", {"user": "7"}, expected)


def test_what_the_error_holds_is_known_again_by_another_process(cluster: Cluster, store: rewind.Store) -> None:
    kept = pickle.dumps(give_up(cluster, store))
    store.close()

    with rewind.connect(cluster.addresses) as later:
        result = later.append(*pickle.loads(kept).parts[0])  # noqa: S301 - our own

        assert result.version == later.version("s") == 2


def test_after_unavailable_nothing_is_remembered(lab: Any) -> None:
    append = lab.calls.append("s", PAID, ANY, None)

    lab.calls.failed(append, Unavailable("surely not written"))

    assert not lab.calls.deduplicator.has_attempts


def test_a_retry_rejected_by_backpressure_can_be_retried(
    cluster: Cluster, store: rewind.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    give_up(cluster, store)
    with monkeypatch.context() as crowded:
        crowded.setattr("rewind.engine.pending_calls.APPENDS_MAX", 0)
        with pytest.raises(rewind.Overloaded):
            store.append("s", PAID, 1, timeout=SOON)

    assert store.append("s", PAID, 1).version == 2


def test_the_error_goes_with_who_was_told(cluster: Cluster, store: rewind.Store) -> None:
    cluster.stop()
    gc.disable()
    try:
        try:
            store.append("s", PAID, timeout=SOON)
        except OutcomeUnknown as error:
            reported = weakref.ref(error)

        until(lambda: reported() is None, limit_s=5)  # the engine's thread may hold it to the end of its turn
    finally:
        gc.enable()
        cluster.go_on()


def test_attempts_are_forgotten_after_a_minute_and_beyond_a_number(lab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 1000.0
    monkeypatch.setattr("rewind.engine.deduplication.now_us", lambda: now_s * 1e6)
    monkeypatch.setattr("rewind.engine.deduplication.ATTEMPTS_MAX", 2)
    events = [NewEvent("T", b"") for _ in range(4)]

    def ids(event: NewEvent) -> bytes:
        return lab.calls.append("s", event, ANY, None).key[2]

    def tell(event: NewEvent) -> bytes:
        append = lab.calls.append("s", event, ANY, None)
        lab.calls.failed(append, OutcomeUnknown("nobody knows"))
        return append.single[2]

    reported = [tell(event) for event in events[:3]]
    assert [ids(event) == first for event, first in zip(events, reported, strict=False)] == [False, True, True]
    assert not lab.calls.deduplicator.has_attempts
    first = tell(events[3])
    now_s += 61
    assert ids(events[3]) != first
    assert not lab.calls.deduplicator.has_attempts


def test_an_event_whose_buffer_was_refilled_is_not_a_retry(cluster: Cluster, store: rewind.Store) -> None:
    buffer = bytearray(b"first")
    event = NewEvent("Measured", buffer)
    cluster.stop()
    with pytest.raises(OutcomeUnknown):
        store.append("s", event, timeout=SOON)
    cluster.go_on()

    buffer[:] = b"second"
    result = store.append("s", event)

    assert [each.data for each in store.read("s", after=result.version - 1)] == [b"second"]
