"""Address selection: the client's seeds, and advertised addresses, which can be unreachable."""

import logging
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from rewind.errors import ProtocolError, Unavailable
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Code, CreateContext, Failed, Refused

PUBLISHED = [f"published-{number}:7070" for number in (1, 2, 3)]


def lead(lab: Any, addresses: list[str]) -> None:
    """Let these addresses lead to the nodes, one to each, and no others."""
    lab.at = dict(zip(addresses, lab.cluster.nodes, strict=True))


def move(lab: Any, addresses: list[str]) -> None:
    """Restart the first nodes under new addresses, which the map lists."""
    moved = lab.cluster.nodes[: len(addresses)]
    for node in moved:
        lab.crash(node)
    lab.advance(100_000)
    for node, address in zip(moved, addresses, strict=True):
        node.address, node.up = address, True
    lead(lab, [node.address for node in lab.cluster.nodes])
    newer = replace(lab.cluster.map(), index=8)
    lab.cluster.map = lambda request=0: replace(newer, request=request)


def append_to_all_partitions(lab: Any) -> list[Any]:
    streams = {lab.cluster.partition_of(f"s{number}"): f"s{number}" for number in range(50)}
    appends = [lab.append(stream, timeout=3.0) for stream in streams.values()]
    lab.run(*appends)
    return [append.error for append in appends]


def test_given_addresses_serve_where_those_that_nodes_advertise_lead_nowhere(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=PUBLISHED)
    lead(lab, PUBLISHED)

    lab.connect()

    assert append_to_all_partitions(lab) == [None] * 4
    assert set(lab.routes) == set(PUBLISHED)


def test_a_node_that_no_address_leads_to_is_named_with_what_it_advertises(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=PUBLISHED[:1])
    lead(lab, PUBLISHED)
    lab.connect()
    partition = next(p for p, leader in lab.cluster.leaders.items() if p and leader == "id-2")
    stream = next(f"s{number}" for number in range(50) if lab.cluster.partition_of(f"s{number}") == partition)
    lab.core.unreachable("host-2:7070", "no answer within 2 s")

    append = lab.append(stream, timeout=1.0)
    lab.run(append)

    assert type(append.error) is Unavailable
    assert "host-2:7070: no answer within 2 s" in str(append.error)
    assert "node node-2 leads it and advertises host-2:7070" in str(append.error)
    assert "--advertise of node-2" in str(append.error)


def test_a_given_address_is_left_where_its_node_is_reached_as_it_advertises(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(seeds=PUBLISHED)
    lab.at |= dict(zip(PUBLISHED, lab.cluster.nodes, strict=True))
    lab.connect()
    lab.advance(1_000_000)
    reached = set(lab.routes)

    lab.crash(lab.cluster.nodes[0])
    hellos = len(lab.cluster.nodes[1].clients)
    lab.advance(5_000_000)

    assert reached == {"host-1:7070", "host-2:7070", "host-3:7070"}
    assert set(lab.sockets) == {*reached, PUBLISHED[0]}
    assert len(lab.cluster.nodes[1].clients) == hellos  # its other address is not dialled over and over


def test_of_two_given_addresses_that_lead_to_one_node_one_stays(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(nodes=1, seeds=PUBLISHED[:2])
    lab.at = dict.fromkeys(PUBLISHED[:2], lab.cluster.nodes[0])

    lab.connect()
    lab.advance(3_000_000)

    assert len(lab.routes) == 1
    assert len(lab.cluster.nodes[0].clients) == 2


@pytest.mark.parametrize("given", [["host-1:7070", "new-3:7070"], ["new-1:7070"]])
def test_nodes_that_come_back_under_new_addresses_are_found_by_one_of_them(
    make_lab: Callable[..., Any], given: list[str]
) -> None:
    lab = make_lab(seeds=["host-2:7070", *given]).connect()

    move(lab, ["new-1:7070", "new-2:7070", "new-3:7070"])
    lab.advance(2_000_000)

    assert append_to_all_partitions(lab) == [None] * 4
    assert set(lab.routes) == {"new-1:7070", "new-2:7070", "new-3:7070"}


def test_a_node_that_comes_back_alone_under_a_new_address_is_found_when_it_is_wanted(lab: Any) -> None:
    move(lab, ["new-1:7070"])
    lab.advance(2_000_000)

    assert append_to_all_partitions(lab) == [None] * 4
    assert set(lab.routes) == {"new-1:7070", "host-2:7070", "host-3:7070"}


def test_each_outage_is_logged_once_however_many_calls_fail_in_it(make_lab, caplog):
    lab = make_lab().connect()

    for outages in 1, 2:
        for node in lab.cluster.nodes:
            lab.crash(node)
        for address in lab.at:
            lab.core.unreachable(address, "the connection is refused")
        for _ in range(3):
            lab.core.request(lab.calls.contexts(2.0), lab.now_us)
            lab.advance(3_000_000)
        for node in lab.cluster.nodes:
            node.up = True
        lab.advance(1_000_000)

        assert caplog.text.count("no node is reached") == outages


def test_that_no_node_is_reached_is_logged_soon_and_once(
    make_lab: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    lab = make_lab(seeds=1)
    lab.cluster.nodes[0].up = False
    lab.core.unreachable("host-1:7070", "the connection is refused")
    asked = lab.calls.create_context("c", False, 9.0)
    lab.core.request(asked, lab.now_us)

    with caplog.at_level(logging.WARNING):
        lab.advance(700_000)
        early = list(caplog.messages)
        lab.advance(8_000_000)

    assert early == []
    assert caplog.messages == ["no node is reached, still trying: host-1:7070: the connection is refused"]


def test_a_given_address_is_not_left_before_a_write_on_it_is_answered(make_lab: Callable[..., Any]) -> None:
    lab = make_lab(nodes=1, seeds=PUBLISHED[:1])
    (node,) = lab.cluster.nodes
    lead(lab, PUBLISHED[:1])
    lab.connect()
    node.answer = lambda message, _: [] if isinstance(message, CreateContext) else None
    asked = lab.calls.create_context("c", False, 9.0)
    lab.core.request(asked, lab.now_us)
    lab.settle()

    lab.at[node.address] = node
    lab.advance(500_000)
    (sent,) = [message for message in node.hears if isinstance(message, CreateContext)]
    lab.push([(node, lab.routes[PUBLISHED[0]], [CLIENT_CODEC.encode(lab.cluster.on_CreateContext(sent))])])
    lab.advance(3_000_000)

    assert (asked in lab.ended, asked.error) == (True, None)
    assert set(lab.routes) == {node.address}


def test_a_write_that_is_sent_again_waits_for_its_first_attempt(lab: Any) -> None:
    node = lab.cluster.leading(0)
    replies = [[], [Code.HELD]]

    def answer(message: Any, _: Any) -> list[Any] | None:
        if isinstance(message, CreateContext) and replies:
            return [Failed(message.request, code, "", "", 0) for code in replies.pop(0)]
        return None

    for each in lab.cluster.nodes:
        each.answer = answer
    asked = lab.calls.create_context("c", False, 9.0)
    lab.core.request(asked, lab.now_us)
    lab.settle()

    lab.drop(node)
    lab.run(asked)

    assert (replies, asked.error) == ([], None)


def test_why_a_node_is_not_ready_is_logged_soon_and_is_the_error_in_the_end(
    make_lab: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    lab = make_lab(seeds=1)
    lab.cluster.nodes[0].answer = lambda *_: [Refused("founding", "seed c has not answered yet")]
    asked = lab.calls.create_context("c", False, 3.0)
    lab.core.request(asked, lab.now_us)

    with caplog.at_level(logging.WARNING):
        lab.advance(900_000)
        early = list(caplog.messages)
        lab.advance(3_000_000)

    why = "host-1:7070: refused: seed c has not answered yet"
    assert early == caplog.messages == [f"no node is ready, still trying: {why}"]
    assert isinstance(asked.error, Unavailable)
    assert str(asked.error).endswith(f"no node is ready after 3 s: {why}")


@pytest.mark.parametrize("others_are_lost", [False, True])
def test_a_recovered_cluster_ends_a_running_client_unless_its_own_still_answers(
    lab: Any, others_are_lost: bool
) -> None:
    recovered = next(node for node in lab.cluster.nodes if node is not lab.leading())
    recovered.answer = lambda *_: [Refused("version", "restart it")]
    lab.drop(recovered)
    for node in lab.cluster.nodes:
        if others_are_lost and node is not recovered:
            lab.crash(node)
    lab.advance(2_000_000)

    append = lab.append()
    lab.run(append)

    assert type(append.error) is (ProtocolError if others_are_lost else type(None))


def misled(lab: Any, *, only_wrong: bool = False) -> set[str]:
    """Return the addresses that the core wants looked up again in the next ten seconds, or those it wants to leave."""
    found, take = set(), lab.core.take

    def recording(now_us: int) -> Any:
        work = take(now_us)
        found.update(address for address, is_wrong in (work.misled or {}).items() if is_wrong or not only_wrong)
        return work

    lab.core.take = recording
    lab.advance(10_000_000)
    del lab.core.take
    return found


def test_only_the_name_at_which_another_node_answers_for_a_missing_one_is_looked_up(
    make_lab: Callable[..., Any],
) -> None:
    lab = make_lab(seeds=3).connect()
    first, second, third = lab.cluster.nodes
    while_well = misled(lab)
    lab.crash(third)
    while_one_is_down = misled(lab)

    lab.drop(first)
    lab.at[first.address] = second

    assert (while_well, while_one_is_down, misled(lab)) == (set(), set(), {first.address})


def test_a_seed_that_has_led_to_the_wrong_node_is_looked_up_and_the_only_way_to_a_node_is_not(
    make_lab: Callable[..., Any],
) -> None:
    lab = make_lab(seeds=PUBLISHED)
    first, second, third = lab.cluster.nodes
    lab.at = dict(zip(PUBLISHED, (second, second, third), strict=True))
    lab.connect()
    doubted = misled(lab)

    lab.drop(second)
    lab.at[PUBLISHED[0]] = first

    assert len(doubted) == 1
    assert doubted < set(PUBLISHED[:2])
    assert append_to_all_partitions(lab) == [None] * 4


@pytest.mark.parametrize("code", ["founding", "overloaded", "cluster"])
def test_a_refusal_shows_that_the_wrong_node_answers_only_if_it_is_from_another_cluster(lab: Any, code: str) -> None:
    node = lab.cluster.nodes[1]
    node.answer = lambda *_: [Refused(code, "no")]

    lab.drop(node)

    assert misled(lab, only_wrong=True) == ({node.address} if code == "cluster" else set())
