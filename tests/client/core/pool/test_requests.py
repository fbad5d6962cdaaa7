"""The core's connections and requests: connecting, staying connected, and retrying at other nodes."""

from collections.abc import Callable
from typing import Any

import pytest
from fakes.cluster import NODE_CLOCK_AHEAD_US, FakeCluster

from rewind.core.base import request_types
from rewind.core.base.connection import Connection
from rewind.core.base.rows import Filter
from rewind.core.pool import request_queue
from rewind.core.reading import seek
from rewind.errors import (
    AccessDenied,
    Closed,
    ContextNotFound,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    ProtocolError,
    Unavailable,
)
from rewind_cluster.protocol.client_messages import (
    CLIENT_CODEC,
    Code,
    CreateContext,
    Failed,
    GetMap,
    GetVersion,
    Hello,
    Ping,
    ReadStream,
    Refused,
    StreamIs,
    pack_chunk,
)

TEN_S = 10_000_000


def version_of(lab: Any, stream: str = "s", consistency: str = "linearizable", timeout: float | None = None) -> Any:
    return lab.calls.version(stream, consistency, None, timeout)


def test_one_seed_leads_to_all_nodes(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=1).connect()

    assert set(lab.routes) == {"host-1:7070", "host-2:7070", "host-3:7070"}


def test_a_hello_comes_before_anything_else(make_lab: Callable[..., Any]) -> None:
    lab = make_lab()
    first = []
    for node in lab.cluster.nodes:
        node.answer = lambda message, _, node=node: first.append((node.name, message)) if not node.hears[1:] else None

    lab.connect()

    assert all(isinstance(message, Hello) for _, message in first)


def test_a_seed_that_is_down_does_not_matter_where_another_is_up(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=2)
    lab.cluster.nodes[0].up = False

    lab.connect()

    assert set(lab.routes) == {"host-2:7070", "host-3:7070"}


def test_seeds_that_cannot_be_reached_are_named(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=2)
    for node in lab.cluster.nodes:
        node.up = False

    request = lab.ask(request_types.get_map(TEN_S))

    assert type(request.error) is Unavailable
    assert "host-1:7070" in str(request.error)
    assert "host-2:7070" in str(request.error)
    assert "10 s" in str(request.error)


def test_a_node_of_another_cluster_is_left_alone(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=1).connect()
    stranger = lab.cluster.nodes[2]
    stranger.cluster = FakeCluster([node.address for node in lab.cluster.nodes], cluster_id="other")

    lab.drop(stranger)
    lab.settle()
    stranger.hears.clear()
    lab.advance(500_000)

    assert "other" in lab.core._connections.describe_states()
    assert not [message for message in stranger.hears if not isinstance(message, Hello)]


@pytest.mark.parametrize(("code", "error"), [("access", AccessDenied), ("version", ProtocolError)])
def test_where_every_node_refuses_permanently_connecting_fails_at_once(
    make_lab: Callable[..., Any], code: str, error: type[Exception]
) -> None:
    lab = make_lab(seeds=3)
    for node in lab.cluster.nodes:
        node.answer = lambda _, __: [Refused(code, "we do not want you")]
    began_us = lab.now_us

    request = lab.ask(request_types.get_map(TEN_S))

    assert type(request.error) is error
    assert "we do not want you" in str(request.error)
    assert lab.now_us - began_us < 100_000


def test_a_cluster_that_is_bootstrapping_is_waited_for(make_lab: Callable[..., Any]) -> None:
    lab = make_lab()
    node = lab.cluster.nodes[0]
    node.answer = lambda _, __: [Refused("founding", "not yet")]
    request = request_types.get_map(TEN_S)
    lab.core.request(request, lab.now_us)
    lab.advance(2_500_000)

    node.answer = None
    lab.run(request)

    assert request.error is None


def test_a_node_that_answers_no_pings_is_dialled_again(lab: Any) -> None:
    node = lab.cluster.nodes[0]
    before = lab.sockets[node.address]
    node.paused = True

    lab.advance(4_500_000)

    assert sum(CLIENT_CODEC.decode(frames[0]) == Ping(lab.core.clock.latest) for _, frames in node.held) >= 3
    assert lab.sockets[node.address] != before


@pytest.mark.parametrize("now_us", [6_500_000, 7_000_000, 7_499_999])
def test_connections_of_any_age_ping_at_the_same_moment(now_us: int) -> None:
    connection = Connection("n1:1", 1)

    connection.ping(now_us, 0)

    assert connection.next_ping_us == 8_000_000


def test_an_unasked_answer_counts_as_life(lab: Any) -> None:
    lab.advance(10_000_000)

    assert {node.address for node in lab.cluster.nodes} == set(lab.routes)


def test_a_read_follows_the_hint_to_the_leader(lab: Any) -> None:
    partition = lab.cluster.partition_of("s")
    old = lab.cluster.leading(partition)
    lab.cluster.elect(partition, lab.cluster.other(old))
    began_us = lab.now_us

    request = lab.ask(version_of(lab))

    assert request.result == 0
    assert lab.now_us == began_us


def test_a_read_at_a_stopped_leader_moves_when_another_leads(lab: Any) -> None:
    partition = lab.cluster.partition_of("s")
    old = lab.cluster.leading(partition)
    old.paused = True
    request = version_of(lab)
    lab.core.request(request, lab.now_us)
    lab.settle()

    lab.push(lab.cluster.elect(partition, lab.cluster.other(old)))
    lab.settle()

    assert request.result == 0


def test_a_read_without_a_leader_exceeds_its_deadline(lab: Any) -> None:
    lab.crash(lab.leading())

    request = lab.ask(version_of(lab, timeout=1.0))

    assert type(request.error) is DeadlineExceeded
    assert f"within 1 s (no leader of partition {request.partition} is within reach; " in str(request.error)


def test_any_replica_answers_a_read_that_may_be_old(lab: Any) -> None:
    for _ in range(40):
        lab.ask(version_of(lab, consistency="any"))

    asked = {node.name for node in lab.cluster.nodes if any(isinstance(each, GetVersion) for each in node.hears)}
    assert asked == {"node-1", "node-2", "node-3"}


def test_a_read_that_may_be_old_is_refused_soon_by_a_replica_that_stays_behind(lab: Any) -> None:
    behind = lab.cluster.nodes[0]
    refused_after_us = []

    def wait_in_vain(message: Any, _: Any) -> Any:
        if not isinstance(message, GetVersion):
            return None
        refused_after_us.append(message.deadline_us - NODE_CLOCK_AHEAD_US - lab.now_us)
        return [Failed(message.request, Code.NOT_READY, "the deadline passed", "", 0)]

    behind.answer = wait_in_vain
    requests = [lab.ask(version_of(lab, consistency="any", timeout=8.0)) for _ in range(20)]

    assert [request.error for request in requests] == [None] * 20
    assert refused_after_us
    assert max(refused_after_us) <= 1_000_000


def test_a_read_that_only_the_leader_may_answer_waits_there_until_its_deadline(lab: Any) -> None:
    lab.ask(version_of(lab, timeout=8.0))

    (asked,) = [each for node in lab.cluster.nodes for each in node.hears if isinstance(each, GetVersion)]
    assert asked.deadline_us - NODE_CLOCK_AHEAD_US - lab.now_us > 7_000_000


def test_a_read_that_may_be_old_leaves_a_silent_replica(lab: Any) -> None:
    for node in lab.cluster.nodes[1:]:
        node.paused = True

    requests = [lab.ask(version_of(lab, consistency="any")) for _ in range(5)]

    assert [request.error for request in requests] == [None] * 5


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (Code.BEYOND_HEAD, InvalidArgument),
        (Code.INVALID, InvalidArgument),
        (Code.ACCESS_DENIED, AccessDenied),
        (Code.CONTEXT_NOT_FOUND, ContextNotFound),
        (99, None),
    ],
)
def test_a_final_refusal_ends_a_request_and_any_other_repeats_it(
    lab: Any, code: int, error: type[Exception] | None
) -> None:
    leader = lab.leading()
    codes = iter([code])

    def refuse(message: Any, _: Any) -> Any:
        if not isinstance(message, GetVersion):
            return None
        return [
            Failed(message.request, next_code, "why", "", 0) for next_code in (next(codes, None),) if next_code
        ] or None

    leader.answer = refuse
    request = lab.ask(version_of(lab))

    assert type(request.error) is (type(None) if error is None else error)


def test_a_corrupt_chunk_is_asked_for_again(lab: Any) -> None:
    lab.run(lab.append("s", data=b"x" * 20))
    damaged = [lab.cluster.streams[1, "s"][0].events[:-1]]

    def damage_once(message: Any, _: Any) -> Any:
        if isinstance(message, ReadStream) and damaged:
            answer = StreamIs(message.request, 1, 1, more=False)
            return [[CLIENT_CODEC.encode(answer), pack_chunk([(1, 1, 1, damaged.pop())])]]
        return None

    lab.leading().answer = damage_once
    read = lab.calls.read("s", 0, None, False, "linearizable", None, None)
    request = lab.ask(read.next_request())

    assert not damaged
    assert [event.data for event in read.accept(request.result)] == [b"x" * 20]


def test_a_chunk_that_is_corrupt_each_time_is_a_protocol_error(lab: Any) -> None:
    lab.run(lab.append("s", data=b"x" * 20))
    lab.cluster.streams[1, "s"][0].events = lab.cluster.streams[1, "s"][0].events[:-1]

    request = lab.ask(lab.calls.read("s", 0, None, False, "linearizable", None, None).next_request())

    assert type(request.error) is ProtocolError
    assert "damaged" in str(request.error)


def test_a_context_whose_creation_got_no_answer_may_be_there(lab: Any) -> None:
    for node in lab.cluster.nodes:
        node.answer = lambda message, _: [] if isinstance(message, CreateContext) else None

    request = lab.ask(lab.calls.create_context("accounts", False, 1.0))

    assert type(request.error) is OutcomeUnknown


@pytest.mark.parametrize(
    ("copies", "error"),
    [
        ([], OutcomeUnknown),
        ([Code.OPEN], OutcomeUnknown),
        ([Code.OPEN, Code.NOT_LEADER], OutcomeUnknown),
        ([Code.OPEN, Code.NOT_LEADER, Code.CONTEXT_EXISTS], OutcomeUnknown),
        ([Code.NOT_LEADER, Code.DEADLINE_PAST], Unavailable),
        ([Code.NOT_LEADER, Code.CONTEXT_EXISTS], InvalidArgument),
    ],
)
def test_that_nothing_was_changed_is_said_only_when_every_attempt_was_refused(
    lab: Any, copies: list[Code], error: type[Exception]
) -> None:
    codes = iter(copies)

    def refuse(message: Any, _: Any) -> Any:
        if not isinstance(message, CreateContext):
            return None
        code = next(codes, copies[-1] if copies else None)
        return [] if code is None else [Failed(message.request, code, "why", "", 0)]

    for node in lab.cluster.nodes:
        node.answer = refuse

    request = lab.ask(lab.calls.create_context("accounts", False, 1.0))

    assert type(request.error) is error
    assert ("nothing was changed" in str(request.error)) == (error is Unavailable)


def test_a_quiet_client_asks_for_no_maps(lab: Any) -> None:
    for node in lab.cluster.nodes:
        node.hears.clear()

    lab.advance(5_000_000)

    assert not [each for node in lab.cluster.nodes for each in node.hears if isinstance(each, GetMap)]


@pytest.mark.parametrize(("consistency", "leader_only"), [("leader", True), ("any", False)])
def test_reads_say_whether_only_the_leader_may_answer(lab, consistency, leader_only):
    origin, wanted = lab.calls.origin, lab.calls._read_consistency(1, consistency, None)
    page = {"after": None, "count_max": 1, "bytes_max": 1, "reverse": False}

    requests = [
        request_types.get_version(origin, 1, "s", wanted, 1),
        request_types.read_chunk(origin, 1, "s", wanted, 1, **page),
        request_types.read_range(origin, 1, wanted, 1, Filter(None, ""), **page),
        request_types.list_streams(origin, 1, "", wanted, 1, after=None, count_max=1),
        request_types.get_position(origin, 1, wanted, 1),
        seek.seek_time(0, origin, 1, wanted, 1),
        seek.seek_checkpoint_limit("older", origin, 1, wanted, 1),
    ]

    messages = [request.make(1, 0) for request in requests]
    assert {(message.fresh, message.leader_only) for message in messages} == {(False, leader_only)}


def test_an_error_counts_the_nodes_of_a_wide_cluster_and_names_each_problem_once(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(nodes=24)
    lab.connect()
    lab.advance(500_000)

    for number, address in enumerate(sorted(lab.core._connections.by_address)[:12]):
        lab.core.disconnected(address, lab.now_us)
        lab.core.unreachable(address, "refused" if number else "no descriptor")

    assert [each.rpartition(": ")[2] for each in lab.core._connections.describe_states().split("; ")] == [
        "no descriptor",
        "refused",
        "10 more addresses are not ready",
        "connected to 12 nodes",
    ]


def flood(lab, count, stream="s", timeout=None):
    requests = [version_of(lab, stream, timeout=timeout) for _ in range(count)]
    for request in requests:
        lab.core.request(request, lab.now_us)
    lab.settle()
    return requests


def asked_for(node):
    return [message.stream for message in node.hears if isinstance(message, GetVersion)]


@pytest.fixture
def narrow(lab, monkeypatch):
    monkeypatch.setattr(request_queue, "REQUESTS_IN_FLIGHT_MAX", 4)
    lab.leading().paused = True
    return lab


def test_requests_beyond_the_limit_wait_for_room_and_end_in_order(narrow):
    node, requests = narrow.leading(), flood(narrow, 20)
    in_flight = sum(len(each.requests) for each in narrow.core._connections)

    narrow.resume(node)
    narrow.settle()

    assert (in_flight, narrow.ended) == (4, requests)
    assert not any(request.error for request in requests)


def test_a_flood_of_reads_does_not_keep_another_partition_of_the_node_waiting(narrow):
    node, own = narrow.leading(), narrow.cluster.partition_of("s")
    other = next(name for name in map(str, range(99)) if narrow.cluster.partition_of(name) != own)
    narrow.cluster.elect(narrow.cluster.partition_of(other), node)
    narrow.ask(request_types.get_map(TEN_S))
    flood(narrow, 100)
    flood(narrow, 1, other)

    narrow.resume(node)
    narrow.settle()

    assert asked_for(node).index(other) < 8


def test_held_requests_follow_a_new_leader(narrow):
    old, requests = narrow.leading(), flood(narrow, 20)

    narrow.crash(old)
    narrow.cluster.elect(
        narrow.cluster.partition_of("s"), next(each for each in narrow.cluster.nodes if each is not old)
    )
    narrow.run(*requests)

    assert not any(request.error for request in requests)


def test_a_held_request_ends_at_its_deadline_and_names_the_limit(narrow):
    flood(narrow, 4)
    (late,) = flood(narrow, 1, timeout=0.1)

    narrow.advance(200_000)

    assert isinstance(late.error, DeadlineExceeded)
    assert "earlier requests to its node were still in flight" in str(late.error)
    assert not narrow.core._requests.held


def test_closing_ends_held_requests(narrow):
    requests = flood(narrow, 20)

    narrow.core.abandon()

    assert all(isinstance(request.error, Closed) for request in requests)
