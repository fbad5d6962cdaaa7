"""Events that are erased or deleted while they wait in a buffer of either store, against the real node."""

from collections.abc import Callable, Iterator
from inspect import isawaitable
from typing import Any
from uuid import uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell

import rewind
from rewind import ALL, ContextNotFound, EventsDeleted, InvalidArgument, NewEvent
from rewind.engine import clock
from rewind_cluster.deletion.erasure import COPY_AGE_MAX_US, ERASED_REASON
from rewind_node import testing

SECRET = b"ada@example.org"
FOUR = [NewEvent("Registered", SECRET)] * 4


@pytest.fixture(scope="module", autouse=True)
def outdate() -> Iterator[Callable[[], None]]:
    """Return a function that advances the monotonic clocks of the node and the clients until all copies are old."""
    real_ns, jumps_ns = clock.now_ns, [0]
    with pytest.MonkeyPatch.context() as patch:
        for module in ("engine.clock", "blocking.readers", "aio.readers"):
            patch.setattr(f"rewind.{module}.now_ns", lambda: real_ns() + sum(jumps_ns))
        patch.setattr(testing, "monotonic_us", clock.now_us)
        patch.setattr("rewind.core.copies.buffer.REREAD_WAIT_US", 3_000_000)  # The machine may be busy.
        yield lambda: jumps_ns.append(COPY_AGE_MAX_US * 1000)


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def shell(request: pytest.FixtureRequest, memory: testing.MemoryCluster) -> Iterator[Any]:
    with rewind.connect(memory.url) as store:
        context = store.create_context(f"c{uuid4().hex}").name
    made = request.param(memory.url, context=context, timeout=60)
    made.context = context
    made.call("append", "ada", FOUR)
    yield made
    made.close()


def poll(shell: Any, consumer: Any, timeout: float) -> list[Any]:
    result = consumer.poll(100, timeout)
    return shell.run(result) if isawaitable(result) else result


READERS = {
    "read": ("read", {"stream": "ada"}),
    "read in reverse": ("read", {"stream": "ada", "reverse": True}),
    "read with a limit": ("read", {"stream": "ada", "limit": 4}),
    "read_all": ("read_all", {}),
    "ordered read_all": ("read_all", {"ordered": True}),
    "read_all in reverse": ("read_all", {"ordered": True, "reverse": True}),
    "filtered subscription": ("subscribe", {"types": ["Registered"]}),
    "ordered subscription": ("subscribe", {"ordered": True}),
    "stream subscription": ("subscribe_stream", {"stream": "ada"}),
}


@pytest.mark.parametrize("kind", READERS)
def test_a_paused_reader_gets_no_content_that_was_erased_meanwhile(shell: Any, outdate: Any, kind: str) -> None:
    name, options = READERS[kind]
    reader = shell.call(name, **options)
    events = shell.take(reader, 1)

    shell.call("erase", "ada", [2, 3])
    outdate()
    events += shell.rest(reader)[:3] if name.startswith("read") else shell.take(reader, 3)

    expected = [(1, SECRET), (2, b""), (3, b""), (4, SECRET)]
    assert [(each.version, each.data) for each in events] == expected[:: -1 if "reverse" in options else 1]


@pytest.mark.parametrize("options", [{}, {"ordered": True}], ids=str)
def test_a_loop_that_pauses_within_a_chunk_gets_each_event_once_and_no_erased_content(
    memory: testing.MemoryCluster, outdate: Any, options: Any
) -> None:
    with rewind.connect(memory.url, timeout=60) as admin:
        store = admin.with_context(admin.create_context(f"c{uuid4().hex}").name)
        store.append("ada", FOUR * 2)
        reader = store.read_all(**options)
        loop = iter(reader)
        events = [next(loop), next(loop), next(reader), next(loop)]

        store.erase("ada", [5, 6, 7])
        outdate()
        checkpoint = reader.checkpoint
        events += [next(loop), next(reader), *loop]

        assert [each.version for each in events] == [1, 2, 3, 4, 5, 6, 7, 8]
        assert [each.version for each in events if each.data != SECRET] == [5, 6, 7]
        assert next(store.read_all(after=checkpoint)).version == 5


def test_a_slow_read_does_not_chase_the_events_that_its_consumer_appends(shell: Any, outdate: Any) -> None:
    reader = shell.call("read", "ada")
    events = shell.take(reader, 1)

    shell.call("append", "ada", FOUR)
    outdate()

    assert [each.version for each in events + shell.rest(reader)] == [1, 2, 3, 4]


def test_a_prefetched_page_is_not_used_after_a_pause(shell: Any, outdate: Any) -> None:
    readers = shell.call("read", "ada"), shell.call("read_all")
    shell.rest(shell.call("read_all"))  # So the earlier requests have been answered.

    shell.call("erase", "ada", ALL)
    outdate()

    assert [shell.take(each, 1)[0].erased for each in readers] == [True, True]


def test_paused_readers_skip_deleted_events_or_say_that_they_are_missing(shell: Any, outdate: Any) -> None:
    stream, whole, page = shell.call("read", "ada"), shell.call("read_all"), shell.call("read_all", limit=3)
    subscription = shell.call("subscribe")
    for each in (stream, whole, page, subscription):
        shell.take(each, 1)

    shell.call("truncate_stream", "ada", 4)
    outdate()

    assert [each.version for each in shell.rest(whole)] == [4]
    assert [each.version for each in shell.take(subscription, 2)] == [4, 5]
    with pytest.raises(EventsDeleted, match="version 4"):
        shell.rest(stream)
    assert [each.version for each in shell.rest(page)] == [4]


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"ordered": True, "reverse": True}], ids=str)
@pytest.mark.parametrize("limit", [2, 7, 50])
def test_deleted_events_do_not_count_towards_a_limit(shell: Any, outdate: Any, options: Any, limit: int) -> None:
    streams = [f"person-{number}" for number in range(32)]
    for stream in streams:
        shell.call("append", stream, FOUR)
    doomed = {each.stream for each in shell.rest(shell.call("read_all", limit=limit - 1, **options))}
    everything = shell.rest(shell.call("read_all", **options))
    page = shell.call("read_all", limit=limit, types=["Registered"], **options)
    shell.take(page, 1)

    for stream in doomed:
        shell.call("delete_stream", stream)
    outdate()
    events = shell.rest(page)

    left = [each for each in everything if each.stream not in doomed]
    assert len(events) == limit - 1
    if options:
        assert events == left[: limit - 1]
    if "reverse" not in options:
        events += shell.rest(shell.call("read_all", after=page.checkpoint, types=["Registered"]))
        assert sorted(events) == sorted(left)


def test_a_paused_read_of_a_deleted_context_fails_and_keeps_its_checkpoint(shell: Any, outdate: Any) -> None:
    reader = shell.call("read_all")
    shell.take(reader, 1)
    checkpoint = reader.checkpoint

    shell.call("delete_context", shell.context)
    outdate()

    with pytest.raises(ContextNotFound):
        shell.rest(reader)
    assert reader.checkpoint == checkpoint


def test_a_poll_that_does_not_wait_still_gets_its_outdated_events(shell: Any, outdate: Any) -> None:
    subscription = shell.call("subscribe")
    shell.take(subscription, 1)

    shell.call("erase", "ada", ALL)
    outdate()

    assert [each.erased for each in poll(shell, subscription, 0)][:2] == [True, True]


def test_the_history_of_a_shared_feed_gives_no_erased_content(shell: Any, outdate: Any) -> None:
    first = shell.call("subscribe_stream", "ada")
    shell.take(first, 4)
    shell.store._engine.core.subscriptions.dedicated_max = 0
    sharing = shell.call("subscribe")
    shell.take(sharing, 4)

    shell.call("erase", "ada", ALL)
    outdate()

    assert [each.data for each in shell.take(shell.call("subscribe"), 4)] == [b""] * 4


def test_a_group_redelivers_no_erased_content_and_skips_deleted_events(shell: Any, outdate: Any) -> None:
    group = shell.call("group", "mailer")
    shell.take(group, 1)[0].nack(retry_after=4)

    shell.call("erase", "ada", [1, 3])
    outdate()
    [again] = shell.take(group, 1)
    shell.call("truncate_stream", "ada", 3, force=True)
    outdate()
    again.ack()
    [following] = poll(shell, group, 30)

    assert (again.event.version, again.attempt, again.event.erased) == (1, 2, True)
    assert (following.event.version, following.event.erased) == (3, True)
    shell.end(group)


def test_the_reason_of_a_parked_event_is_erased_with_it(shell: Any) -> None:
    group = shell.call("group", "mailer")
    for _ in range(2):
        shell.take(group, 1)[0].park("no mailbox ada@example.org")
    shell.end(group)

    shell.call("erase", "ada", [1])

    assert [each.reason for each in shell.call("parked", "mailer")] == [ERASED_REASON, "no mailbox ada@example.org"]


def test_an_ack_interval_beyond_its_range_is_refused(shell: Any) -> None:
    for interval in (-1, 2.01, float("nan"), True, "1", None):
        with pytest.raises(InvalidArgument, match=r"ack_interval .* from 0 to 2"):
            shell.call("group", "mailer", ack_interval=interval)
