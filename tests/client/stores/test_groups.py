"""Consumer groups: one contract for both stores, over real sockets."""

import itertools
import json
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from client_lab.threads import in_a_thread, submit_with_callback
from waiting import until

import rewind
from rewind import ANY, NOW, NewEvent
from rewind.core.core import Core
from rewind_cluster.protocol.group_messages import ClaimGroup

WAIT_MAX_S = 20.0


class Blocking(BlockingShell):
    def append(self, *streams: str, kind: str = "T") -> None:
        for stream in streams:
            self.store.append(stream, NewEvent(kind, b""), ANY)

    def group(self, name: str = "mailer", **options: Any) -> Any:
        return self.store.group(name, **options)

    def call(self, function: Any, *arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options)

    def break_down(self, group: Any, *, closing: bool = False) -> None:
        """Take an event whose data is no JSON, and end by `with`, or by `close` on the way out."""
        if closing:
            try:
                for delivery in group:
                    json.loads(delivery.event.data)
            finally:
                group.close()
        with group:
            json.loads(next(group).event.data)


class Asyncio(AsyncioShell):
    def append(self, *streams: str, kind: str = "T") -> None:
        async def run() -> None:
            for stream in streams:
                await self.store.append(stream, NewEvent(kind, b""), ANY)

        self.runner.run(run())

    def group(self, name: str = "mailer", **options: Any) -> Any:
        async def run() -> rewind.AsyncGroup:
            return await self.store.group(name, **options)

        return self.runner.run(run())

    def break_down(self, group: Any, *, closing: bool = False) -> None:
        async def run() -> None:
            if closing:
                try:
                    async for delivery in group:
                        json.loads(delivery.event.data)
                finally:
                    await group.close()
            async with group:
                json.loads((await anext(group)).event.data)

        self.runner.run(run())

    def call(self, function: Any, *arguments: Any, **options: Any) -> Any:
        return self.runner.run(function(*arguments, **options))

    def take(self, group: Any, count: int) -> list[Any]:
        async def run() -> list[Any]:
            return [_Awaited(self, await anext(group)) for _ in range(count)]

        return self.runner.run(run())


class _Awaited:
    """A delivery whose verdicts are awaited on its loop."""

    def __init__(self, store: Asyncio, delivery: Any) -> None:
        self._store = store
        self._delivery = delivery
        self.event = delivery.event
        self.attempt = delivery.attempt

    def __getattr__(self, name: str) -> Any:
        def call(*arguments: Any, **options: Any) -> bool:
            async def run() -> bool:
                reported = getattr(self._delivery, name)(*arguments, **options)
                taken: bool = await reported
                assert bool(reported) == taken
                return taken

            return self._store.runner.run(run())

        return call


@pytest.fixture(params=[Blocking, Asyncio], ids=["blocking", "asyncio"])
def make_store(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def store(server: Any, make_store: Any) -> Iterator[Any]:
    made = make_store(server.addresses)
    yield made
    made.close()


def state(server: Any, partition: int, name: str = "mailer") -> Any:
    return server.cluster.groups.group(name, partition)


def test_events_are_delivered_and_what_is_acknowledged_is_done(store: Any, server: Any, make_store: Any) -> None:
    store.append(*"aabbc")
    group = store.group()
    seen = []
    for _ in range(5):
        (delivery,) = store.take(group, 1)
        seen.append((delivery.event.stream, delivery.event.version, delivery.attempt))
        assert delivery.ack()
    store.end(group)
    store.append("c")

    other = make_store(server.addresses)
    (delivery,) = other.take(other.group(), 1)

    assert sorted(seen) == [("a", 1, 1), ("a", 2, 1), ("b", 1, 1), ("b", 2, 1), ("c", 1, 1)]
    assert (delivery.event.stream, delivery.event.version) == ("c", 2)
    other.close()


def test_an_event_that_is_given_back_comes_again(store: Any) -> None:
    group = store.group(max_attempts=2)
    store.append("a", "a")

    (first,) = store.take(group, 1)
    assert first.nack(retry_after=0.01)
    (second,) = store.take(group, 1)
    assert second.nack(0.01)
    (third,) = store.take(group, 1)

    assert [(each.event.version, each.attempt) for each in (first, second, third)] == [(1, 1), (1, 2), (2, 1)]
    assert not first.ack()
    store.end(group)


def test_an_event_is_set_aside_with_a_reason(store: Any, server: Any) -> None:
    group = store.group()
    store.append("a", "a")

    (delivery,) = store.take(group, 1)
    delivery.park("no address")
    (following,) = store.take(group, 1)

    parked = state(server, delivery.event.partition).parked
    assert following.event.version == 2
    assert [(position, each.reason) for position, each in parked.items()] == [(delivery.event.position, "no address")]
    store.end(group)


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def with_note(error: Exception) -> Exception:
    error.add_note("a note")
    return error


def test_any_text_or_exception_serves_as_a_reason(store: Any) -> None:
    reasons = {
        "Momo \ud83d": "Momo \\ud83d",
        "\udcff" * 300: ("\\udcff" * 300)[:200],
        "": "",
        LookupError("no\naddress for \ud83d"): "LookupError: no address for \\ud83d",
        with_note(KeyError(7)): "KeyError: 7",
        UnprintableError(): f"{__name__}.UnprintableError: <exception str() failed>",
    }
    store.append(*"a" * len(reasons))
    group = store.group()

    for reason in reasons:
        assert store.take(group, 1)[0].park(reason)
    store.end(group)

    assert [each.reason for each in store.call(store.store.parked, "mailer")] == list(reasons.values())


def test_an_exception_with_a_lone_surrogate_that_leaves_the_block_parks_its_event(server: Any) -> None:
    with rewind.connect(server.addresses) as store:
        store.append("a", NewEvent("T", b""))

        with suppress(LookupError), store.group("mailer", max_attempts=1) as group:
            raise LookupError(next(group).event.stream + "\ud83d")

        assert [each.reason for each in store.parked("mailer")] == ["its consumer ended with LookupError: a\\ud83d"]


def test_a_poll_returns_what_is_at_hand_and_one_event_of_each_stream(store: Any) -> None:
    store.append("{x}a", "{x}a", "{x}b", "{x}c")
    group = store.group()

    first = store.call(group.poll, max_events=2, timeout=WAIT_MAX_S)
    second = store.call(group.poll, timeout=0)
    none = store.call(group.poll, timeout=0.01)
    first[0].ack()
    third = store.call(group.poll)
    store.end(group)

    batches = [[each.event.position for each in batch] for batch in (first, second, none, third)]
    assert batches == [[1, 3], [4], [], [2]]
    with pytest.raises(rewind.Closed):
        store.call(group.poll)


def test_parked_events_are_read_in_pages_and_chosen_in_any_form(store: Any) -> None:
    store.append(*"aabbccdd")
    group = store.group()
    for _ in range(8):
        store.take(group, 1)[0].park("later")
    store.end(group)

    whole = store.call(store.store.parked, "mailer")
    first = store.call(store.store.parked, "mailer", limit=3)
    rest = store.call(store.store.parked, "mailer", after=first[-1])
    chosen = [whole[0], whole[0], whole[1].event, (whole[2].event.partition, whole[2].event.position), (99, 1)]
    counts = [store.call(store.store.discard_parked, "mailer", each) for each in ([], chosen)]

    assert (len(whole), len(first), first + rest) == (8, 3, whole)
    assert counts == [0, 3]
    assert store.call(store.store.parked, "mailer") == whole[3:]


def test_a_group_whose_members_have_claimed_nothing_yet_shows_its_lag(store: Any, server: Any) -> None:
    store.append(*"abc")
    for node in server.cluster.nodes:
        node.answer = lambda message, _: [] if isinstance(message, ClaimGroup) else None
    group = store.group()
    until(lambda: bool(server.cluster.groups.members), meanwhile=store.pause)

    status = store.call(store.store.group_status, "mailer")

    assert (status.lag, status.partitions, len(status.members)) == (3, {}, 1)
    store.call(group.close, timeout=0.01)


def test_the_lag_includes_the_partitions_that_a_group_has_not_claimed(store: Any, server: Any) -> None:
    store.append(*"aaa")
    unclaimed = server.cluster.partition_of("a")
    for node in server.cluster.nodes:
        node.answer = lambda message, _: [] if type(message) is ClaimGroup and message.partition == unclaimed else None
    group = store.group()
    until(lambda: bool(server.cluster.groups.by_place), meanwhile=store.pause)

    [listed] = store.call(store.store.groups)
    store.call(group.close, timeout=0.01)
    server.cluster.groups.members.clear()
    without_members = store.call(store.store.group_status, "mailer")

    assert (listed.lag, without_members.lag) == (3, 3)
    assert unclaimed not in listed.partitions


def test_wrong_arguments_of_the_calls_about_groups_are_refused(store: Any) -> None:
    calls = store.store
    store.call(calls.reset_group, "mailer", None)
    wrong = [
        (calls.group_status, ["missing"], {}),
        (calls.delete_group, ["\ud83d"], {}),
        (calls.groups, [], {"timeout": -1}),
        (calls.reset_group, ["mailer", b"junk"], {}),
        (calls.parked, ["mailer"], {"after": 7}),
        (calls.parked, ["mailer"], {"limit": -1}),
        *(
            (calls.replay_parked, ["mailer", each], {})
            for each in (7, "1:2", (1, 2), [(1, -1)], [(1, 1 << 64)], [None])
        ),
    ]

    for function, arguments, options in wrong:
        with pytest.raises(rewind.InvalidArgument):
            store.call(function, *arguments, **options)
    with pytest.raises(rewind.TooLarge):
        store.call(calls.discard_parked, "mailer", ((1, each) for each in itertools.count()))
    assert store.call(calls.group_status, "mailer").lag == 0


@pytest.mark.parametrize("closing", [False, True], ids=["with", "close"])
def test_an_event_that_ends_the_program_is_parked_in_the_end(store: Any, server: Any, closing: bool) -> None:
    store.append("a", "a", "b")

    for _ in range(2):
        with pytest.raises(json.JSONDecodeError):
            store.break_down(store.group(max_attempts=2, prefix="a"), closing=closing)
    group = store.group(max_attempts=2, prefix="a")
    (following,) = store.take(group, 1)

    parked = state(server, following.event.partition).parked
    assert (following.event.version, following.attempt) == (2, 1)
    assert [(each.attempts, each.reason[:41]) for each in parked.values()] == [
        (2, "its consumer ended with json.decoder.JSON")
    ]
    store.end(group)


@pytest.mark.parametrize("is_lost", [False, True], ids=["still ours", "another's by then"])
def test_a_verdict_after_lost_contact_reports_whether_the_group_accepted_it(
    store: Any, server: Any, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    store.append("a")
    group = store.group()
    (delivery,) = store.take(group, 1)
    taken_over = state(server, delivery.event.partition)

    monkeypatch.setattr("rewind.core.groups.claim.LEASE_TRUST_US", 0)  # whatever was heard is too long ago
    taken_over.epoch += is_lost
    reported = delivery.ack()

    assert reported is not is_lost
    assert taken_over.checkpoint == (0 if is_lost else 1)
    store.end(group)


def test_closing_waits_until_the_cluster_knows(store: Any, server: Any) -> None:
    group = store.group()
    store.append(*[f"s{number}" for number in range(20)])
    taken = store.take(group, 20)
    for delivery in taken:
        delivery.ack()

    store.end(group)

    groups = server.cluster.groups
    assert sum(each.checkpoint for each in groups.by_place.values()) == 20
    assert {each.owner for each in groups.by_place.values()} == {b""}
    assert groups.members[1, "mailer"] == {}
    assert store.rest(group) == []
    assert not taken[0].ack()
    store.end(group)


def test_closing_does_not_wait_for_ever(store: Any, server: Any) -> None:
    group = store.group()
    until(lambda: len(group.partitions) == 4, meanwhile=store.pause)
    for node in server.cluster.nodes:
        node.paused = True

    began_s = time.monotonic()
    if isinstance(store, Blocking):
        group.close(timeout=0.1)
    else:
        store.runner.run(group.close(timeout=0.1))

    assert 0.1 <= time.monotonic() - began_s < 5
    for node in server.cluster.nodes:
        node.paused = False


@pytest.mark.slow
def test_members_share_partitions(store: Any, server: Any, make_store: Any) -> None:
    group = store.group()
    until(lambda: len(group.partitions) == 4, meanwhile=store.pause)
    other = make_store(server.addresses)
    second = other.group()

    def both() -> bool:
        other.pause()
        return (len(group.partitions), len(second.partitions)) == (2, 2)

    until(both, meanwhile=store.pause)

    assert sorted(group.partitions + second.partitions) == [1, 2, 3, 4]
    other.end(second)
    until(lambda: len(group.partitions) == 4, meanwhile=store.pause)
    other.close()
    store.end(group)


def test_a_member_leaves_once_it_and_its_deliveries_are_unreferenced(store: Any, server: Any) -> None:
    store.append("a")
    group = store.group()
    (delivery,) = store.take(group, 1)
    partition = delivery.event.partition

    del group
    taken = delivery.ack()
    del delivery

    assert taken
    until(lambda: not state(server, partition).owner, meanwhile=store.pause)
    assert state(server, partition).checkpoint == 1


def test_an_event_that_its_program_has_dropped_without_a_verdict_has_failed(store: Any, server: Any) -> None:
    store.append("a", "a")
    group = store.group()
    (delivery,) = store.take(group, 1)
    dropped = state(server, delivery.event.partition)

    del group, delivery

    until(lambda: not dropped.owner, meanwhile=store.pause)
    assert {position: count for position, (count, _) in dropped.attempts.items()} == {1: 1}


def test_a_new_group_starts_at_the_given_position(store: Any) -> None:
    store.append("a", "a")
    group = store.group(after=NOW, types=["U"], prefix="a")
    store.append("a", "b")
    store.append("a", "b", kind="U")

    (delivery,) = store.take(group, 1)

    assert (delivery.event.stream, delivery.event.version) == ("a", 4)
    store.end(group)


@pytest.mark.parametrize(
    "options",
    [
        {"name": ""},
        {"name": "a b"},
        {"name": None},
        {"max_attempts": 0},
        {"max_attempts": 1001},
        {"max_attempts": True},
        {"after": 7},
        {"after": "junk"},
        {"types": []},
        {"prefix": "\n"},
        {"timeout": 0},
    ],
    ids=str,
)
def test_wrong_arguments_are_rejected(store: Any, options: dict[str, Any]) -> None:
    with pytest.raises(rewind.InvalidArgument):
        store.group(**options)


def test_wrong_verdicts_are_rejected(store: Any) -> None:
    group = store.group()
    store.append("a")
    (delivery,) = store.take(group, 1)

    for retry_after in (-1, float("nan"), "1", True, 1e9):
        with pytest.raises(rewind.InvalidArgument):
            delivery.nack(retry_after=retry_after)
    with pytest.raises(rewind.InvalidArgument):
        delivery.park(None)
    assert delivery.ack()
    store.end(group)


def test_closing_a_store_ends_its_groups_with_an_error(server: Any, make_store: Any) -> None:
    store = make_store(server.addresses)
    group = store.group()
    store.append("a")
    (delivery,) = store.take(group, 1)

    store.close() if isinstance(store, Blocking) else store.runner.run(store.store.close())

    assert not delivery.ack()
    with pytest.raises(rewind.Closed):
        store.take(group, 1)
    store.end(group)
    with pytest.raises(rewind.Closed):
        store.group()
    if isinstance(store, Asyncio):
        store.runner.close()


def test_threads_share_a_group_and_streams_stay_in_order(server: Any) -> None:
    with rewind.connect(server.addresses) as store, store.group("mailer") as group:
        appended = [store.submit(f"s{number % 5}", NewEvent("T", b"")) for number in range(400)]
        seen: dict[str, list[int]] = {f"s{number}": [] for number in range(5)}
        in_hand: set[str] = set()
        together: list[str] = []

        def work() -> None:
            for delivery in group:
                stream = delivery.event.stream
                if stream in in_hand:
                    together.append(stream)
                in_hand.add(stream)
                seen[stream].append(delivery.event.version)
                time.sleep(0.0001)
                in_hand.discard(stream)
                delivery.ack()

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for future in appended:
            future.result(WAIT_MAX_S)
        until(lambda: sum(map(len, seen.values())) >= 400)
        group.close()
        for thread in threads:
            thread.join(WAIT_MAX_S)

        assert all(versions == list(range(1, 81)) for versions in seen.values())
        assert not together
        assert not any(thread.is_alive() for thread in threads)


@pytest.mark.parametrize("breaks", [False, True], ids=["closed", "broken down"])
def test_a_verdict_that_waits_for_the_cluster_returns_when_the_store_closes(
    server: Any, monkeypatch: pytest.MonkeyPatch, breaks: bool
) -> None:
    store = rewind.connect(server.addresses)
    group = store.group("mailer")
    store.append("a", NewEvent("T", b""))
    delivery = next(group)
    for node in server.cluster.nodes:
        node.paused = True
    monkeypatch.setattr("rewind.core.groups.claim.LEASE_TRUST_US", 0)  # whatever was heard is too long ago
    thread, ends = in_a_thread(delivery.ack)
    thread.join(0.1)
    assert not ends

    if breaks:
        monkeypatch.delattr(Core, "take")
    store.close(timeout=0.1)
    thread.join(WAIT_MAX_S)

    assert len(ends) == 1, "whatever it is told: what was sent may have been taken"


def test_a_callback_must_not_wait_for_a_delivery(server: Any) -> None:
    with rewind.connect(server.addresses) as store, store.group("mailer") as group:
        reported: list[BaseException] = []
        done = threading.Event()

        def callback(_: Any) -> None:
            try:
                next(group)
            except rewind.InvalidArgument as error:
                reported.append(error)
            group.close()  # which must not wait here either
            done.set()

        submit_with_callback(store, "a", callback)

        assert done.wait(WAIT_MAX_S)
        assert "callback" in str(reported[0])


def test_a_forked_child_gets_an_error_and_harms_nothing(server: Any) -> None:
    with rewind.connect(server.addresses) as store, store.group("mailer") as group:
        store.append("a", [NewEvent("T", b"")] * 2)
        delivery = next(group)
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            for attempt in (delivery.ack, lambda: next(group), lambda: group.partitions):
                try:
                    attempt()
                except rewind.Closed:
                    os.write(writing, b"fork;")
            group.close()
            os._exit(0)
        os.waitpid(child, 0)

        assert os.read(reading, 1000) == b"fork;" * 3
        assert delivery.ack()
        assert next(group).event.version == 2
