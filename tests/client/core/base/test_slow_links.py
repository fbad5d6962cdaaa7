"""Slow links, on which one message takes longer than the silence timeout, and dead links."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from fakes.cluster import NODE_CLOCK_AHEAD_US

from rewind.core.base.connection import QUIET_US, STUCK_US, UNHEARD_US
from rewind.core.subscriptions import CATCH_UP_TIMEOUT_US, IDLE_CHECK_US
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, AppendBatch, GetVersion, Pong, ReadStream
from rewind_cluster.util.traffic import NO_TRAFFIC, PROGRESS_BYTES

SLOW_BYTES_PER_S = 125_000  # 1 Mbit/s
FAST_BYTES_PER_S = 125_000_000
MIB = 1024 * 1024


@pytest.fixture
def slow(make_lab: Callable[..., Any]) -> Any:
    """Return a core that is connected to three nodes over slow lines."""
    lab = make_lab(partitions=1).connect()
    lab.slow_down(SLOW_BYTES_PER_S)
    return lab


def asked(lab: Any, kind: type[Any]) -> int:
    return sum(isinstance(message, kind) for node in lab.cluster.nodes for message in node.hears)


def lasts_us(lab: Any, condition: Callable[[], bool]) -> int:
    """Let time pass while a condition holds, and return how long that was."""
    began_us = lab.now_us
    while condition():
        lab.advance(50_000)
        assert lab.now_us < began_us + 60_000_000
    return int(lab.now_us - began_us)


def test_an_append_that_takes_long_to_be_sent_is_sent_once(slow: Any) -> None:
    before = dict(slow.sockets)

    append = slow.append(data=bytes(MIB), timeout=20.0)
    slow.run(append)

    assert append.error is None
    assert asked(slow, AppendBatch) == 1
    assert slow.sockets == before


def test_an_answer_that_takes_long_to_come_is_asked_for_once(slow: Any) -> None:
    slow.run(slow.append(data=bytes(MIB), timeout=20.0))
    before = dict(slow.sockets)

    for consistency in ("linearizable", "any"):
        read = slow.calls.read("s", 0, None, False, consistency, None, 20.0)
        request = slow.ask(read.next_request())
        assert [len(event.data) for event in read.accept(request.result)] == [MIB]

    assert asked(slow, ReadStream) == 2
    assert slow.sockets == before


def test_a_subscription_waits_for_a_range_that_takes_long_though_the_leader_knows_of_it(slow: Any) -> None:
    slow.run(slow.append(data=bytes(MIB), timeout=20.0))
    watcher = slow.subscribe()
    slow.slow_down(SLOW_BYTES_PER_S // 2)
    before = dict(slow.sockets)
    (feed,) = slow.core.subscriptions.active[watcher.tail]
    slow.advance(100_000)
    connection = feed.connection
    slow.push(slow.cluster.elect(1, slow.cluster.other(slow.at[connection.address])))

    took_us = lasts_us(slow, lambda: not watcher.events)

    assert took_us > IDLE_CHECK_US + CATCH_UP_TIMEOUT_US
    assert feed.connection is connection
    assert slow.sockets == before


def test_a_link_that_is_cut_is_left_as_soon_as_heartbeats_are_missed(slow: Any) -> None:
    address = slow.leading().address
    before = slow.sockets[address]
    slow.advance(3_000_000)

    slow.lines[address].cut(slow.now_us)
    left_us = lasts_us(slow, lambda: slow.sockets[address] == before)

    assert left_us <= QUIET_US + 300_000


def test_a_link_that_is_cut_in_the_middle_of_a_message_is_left_a_little_later(slow: Any) -> None:
    address = slow.leading().address
    before = slow.sockets[address]
    slow.append(data=bytes(MIB), timeout=60.0)
    slow.advance(3_000_000)

    slow.lines[address].cut(slow.now_us)
    left_us = lasts_us(slow, lambda: slow.sockets[address] == before)

    assert left_us <= STUCK_US + 300_000


def test_a_stopped_node_is_left_though_its_kernel_takes_what_is_sent(lab: Any) -> None:
    leader = lab.leading()
    before = lab.sockets[leader.address]
    lab.slow_down(FAST_BYTES_PER_S)
    leader.paused = True

    def ask_again() -> bool:
        for _ in range(20):
            lab.core.request(lab.calls.version("s", "linearizable", None, 10.0), lab.now_us)
        return bool(lab.sockets[leader.address] == before)

    left_us = lasts_us(lab, ask_again)

    assert left_us <= QUIET_US + 300_000
    assert sum(len(frames[0]) for _, frames in leader.held) > 10 * PROGRESS_BYTES


def test_a_node_whose_program_hangs_is_left_after_its_pings_though_heartbeats_come(lab: Any) -> None:
    leader = lab.leading()
    before = lab.sockets[leader.address]
    lab.slow_down(FAST_BYTES_PER_S)
    leader.answer = lambda _, __: []

    left_us = lasts_us(lab, lambda: lab.sockets[leader.address] == before)

    assert 3_000_000 <= left_us <= 4_500_000
    assert not asked(lab, GetVersion)


def probe(lab: Any, address: str, age_us: int = 0) -> None:
    """Deliver what a node sends while it hears nothing."""
    pong = Pong(0, lab.now_us + NODE_CLOCK_AHEAD_US - age_us, is_probe=True)
    lab.core.received(address, [CLIENT_CODEC.encode(pong)], lab.now_us)


def probed_while(lab: Any, condition: Callable[[], bool], age_us: int = 0) -> int:
    """Let the leader probe each second while a condition holds, for a minute at most; return how long that was."""
    began_us = lab.now_us
    while condition() and lab.now_us < began_us + 60_000_000:
        lab.advance(1_000_000)
        probe(lab, lab.leading().address, age_us)
        lab.settle()
    return int(lab.now_us - began_us)


def test_a_link_on_which_the_node_hears_nothing_is_left(lab: Any) -> None:
    leader = lab.leading()
    before = lab.sockets[leader.address]
    leader.answer = lambda _, __: []

    left_us = probed_while(lab, lambda: lab.sockets[leader.address] == before)

    assert UNHEARD_US <= left_us <= UNHEARD_US + 2_000_000


def test_probes_that_were_sent_before_the_first_unanswered_ping_do_not_count(lab: Any) -> None:
    leader, until_us = lab.leading(), lab.now_us + 2 * UNHEARD_US
    before = lab.sockets[leader.address]
    leader.answer = lambda _, __: []

    probed_while(lab, lambda: lab.now_us < until_us, age_us=2 * UNHEARD_US)

    assert lab.sockets[leader.address] == before


def test_probes_do_not_interrupt_an_append_that_the_kernel_is_sending(slow: Any) -> None:
    slow.core.watch(lambda address: replace(slow._traffic(address), quiet_us=0))  # The probes arrive.
    before = dict(slow.sockets)
    append = slow.append(data=bytes(MIB), timeout=50.0)

    took_us = probed_while(slow, lambda: append not in slow.ended)

    assert took_us > UNHEARD_US + 2_000_000
    assert (append.error, slow.sockets) == (None, before)


def test_an_append_that_a_proxy_buffers_at_one_megabit_is_sent_once(slow: Any) -> None:
    slow.core.watch(lambda _: replace(NO_TRAFFIC, quiet_us=0 if append in slow.ended else QUIET_US + 500_000))
    before = slow.sockets[slow.leading().address]
    append = slow.append(data=bytes(MIB))

    probed_while(slow, lambda: append not in slow.ended)

    assert (append.error, slow.sockets[slow.leading().address]) == (None, before)


def test_an_append_whose_progress_a_proxy_hides_gets_through(slow: Any) -> None:
    slow.slow_down(SLOW_BYTES_PER_S // 2)
    slow.core.watch(lambda _: NO_TRAFFIC)
    append = slow.append(data=bytes(MIB), timeout=55.0)

    probed_while(slow, lambda: append not in slow.ended)

    assert append.error is None


# Without the kernel's statistics, as on macOS and Windows.


def without_statistics(make_lab: Callable[..., Any], bytes_per_s: int, events: int = 1) -> Any:
    """Return a core on slow lines, whose nodes have large events."""
    lab = make_lab(partitions=1).connect()
    for _ in range(events):
        lab.run(lab.append(data=bytes(MIB)))
    lab.slow_down(bytes_per_s, has_statistics=False)
    return lab


@pytest.mark.parametrize("consistency", ["linearizable", "any"])
@pytest.mark.parametrize("bytes_per_s", [SLOW_BYTES_PER_S, 500_000, 50_000])
def test_without_statistics_a_large_answer_comes_on_a_later_attempt(make_lab, bytes_per_s, consistency) -> None:
    lab = without_statistics(make_lab, bytes_per_s)
    read = lab.calls.read("s", 0, None, False, consistency, None, 120.0)
    request = read.next_request()

    lab.core.request(request, lab.now_us)
    lab.advance(120_000_000)

    assert request.error is None
    assert [len(event.data) for event in read.accept(request.result)] == [MIB]


def test_without_statistics_a_subscription_gets_a_large_event(make_lab) -> None:
    lab = without_statistics(make_lab, SLOW_BYTES_PER_S)

    watcher = lab.subscribe()
    lasts_us(lab, lambda: not watcher.events)

    assert [len(event.data) for event in watcher.events] == [MIB]


def test_without_statistics_the_timeout_stays_extended_while_large_answers_come(make_lab) -> None:
    lab = without_statistics(make_lab, SLOW_BYTES_PER_S)
    generations = set()

    for _ in range(10):  # over 80 s
        assert lab.ask(lab.calls.read("s", 0, None, False, "linearizable", None, 50.0).next_request()).error is None
        generations.add(lab.sockets[lab.leading().address])

    assert len(generations) == 1


def test_without_statistics_only_a_silence_extends_the_timeout_and_only_for_a_while(make_lab) -> None:
    lab = without_statistics(make_lab, FAST_BYTES_PER_S, events=0)
    restarted, frozen, _ = lab.cluster.nodes
    lab.advance(5_000_000)

    lab.drop(restarted)
    frozen.paused = True
    lab.advance(6_000_000)
    lab.resume(frozen)
    lab.advance(2_000_000)

    assert [lab.core.extended_timeout_us(address, lab.now_us) for address in lab.at] == [0, 15_000_000, 0]
    lab.advance(70_000_000)
    assert lab.core.extended_timeout_us(frozen.address, lab.now_us) == 0
