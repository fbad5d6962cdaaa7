"""Consumer groups at the cores of whole clusters: claims, fencing, settling, and what survives."""

import pytest
from msgspec.structs import astuple
from raw_protocol.groups import CONTEXT, GROUP, Member, Operator
from raw_protocol.ranges import append_parts

from rewind_cluster.group_records import Claim, pack_operation
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.group_messages import (
    GROUP_LEASE_US,
    ClaimGroup,
    ClaimIs,
    DeleteGroup,
    FailureCount,
    GroupRow,
    ListGroups,
    ParkedRow,
    ResetGroup,
    SettledIs,
    SettleGroup,
)
from rewind_cluster.records import iterate_body, unpack_record
from rewind_node.health.group_report import measure_group_ages, measure_groups
from rewind_node.network.clients import Client, Outbox
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.groups.group_requests import GroupRequestHandler
from rewind_node.storage.base.layout import CONTEXT_KEY, group_key, pack_group
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

STREAM = "{all}a"
LEASE_TURNS = GROUP_LEASE_US // 1000
EVENTS = 30
GAUGES = ("group_lag_events", "group_parked_events", "group_partitions_idle")


@pytest.fixture
def partition(cluster):
    return cluster.partition_of(STREAM)


@pytest.fixture
def client(cluster, partition):
    client = cluster.client()
    append_parts(client, partition, [(STREAM, [("Happened", f"event {number}") for number in range(EVENTS)])])
    return client


@pytest.fixture
def member(client, partition):
    return Member(client, partition, 1)


@pytest.fixture
def other(cluster, partition):
    return Member(cluster.client("other"), partition, 2)


@pytest.fixture
def operator(cluster, partition):
    return Operator(cluster.client("operator"), partition)


def test_the_first_claim_of_a_new_group_begins_where_it_asks(member, operator):
    claim = member.claim(start=7)

    assert isinstance(claim, ClaimIs)
    assert (claim.checkpoint, claim.settled, claim.attempts, claim.replays) == (7, [], [], [])
    assert operator.row() == GroupRow("mailer", member.id, claim.epoch, 7, EVENTS, 0, 0, 0, 0, 0)


def test_settled_ranges_join_the_checkpoint_when_what_is_between_is_settled(member):
    member.claim()

    answers = [member.settle((3, 4)), member.settle((6, 9)), member.settle((1, 2)), member.settle((5, 5))]

    assert [answer.checkpoint for answer in answers] == [0, 0, 4, 9]


def test_a_partition_has_one_owner_at_a_time(member, other):
    member.claim()

    assert other.claim() is Code.HELD
    assert member.id.hex() in other.refusal.text


def test_a_released_claim_is_granted_at_once_with_what_was_settled(member, other):
    first = member.claim()
    member.settle((1, 3), (6, 6), attempts=[[4, 2, True]], release=True)

    second = other.claim()

    assert (second.checkpoint, second.settled, second.attempts) == (3, [(6, 6)], [FailureCount(4, 2)])
    assert second.epoch > first.epoch


def test_a_fenced_members_requests_change_nothing(member, other, operator):
    member.claim()
    member.settle(release=True)
    other.claim()

    reported = member.settle((1, 20), parks=[[21, 1, "late"]])

    assert reported is Code.FENCED
    assert (operator.row().checkpoint, operator.parked()) == (0, [])
    assert isinstance(other.settle((1, 2)), SettledIs)


@pytest.mark.slow
def test_an_unresponsive_member_is_replaced_after_its_lease_and_fenced(cluster, member, other):
    member.claim()
    member.keep_alive(2 * LEASE_TURNS)

    refused = other.claim()
    cluster.turns(LEASE_TURNS)
    granted = other.claim()

    assert refused is Code.HELD
    assert isinstance(granted, ClaimIs)
    assert member.settle((1, 1)) is Code.FENCED


def test_a_made_up_epoch_keeps_no_claim_alive(cluster, member, other):
    member.claim()

    reported = []
    for _ in range(12):
        cluster.turns(LEASE_TURNS // 10)
        reported.append(other.settle((1, 1), epoch=member.epoch + 1000))

    assert set(reported) == {Code.FENCED}
    assert other.claim().checkpoint == 0


def test_of_two_members_that_claim_at_once_one_is_granted_it(cluster, partition, member, other):
    leader = cluster.await_leader(partition)
    for each in (member, other):
        each.client.hello(leader)
        deadline_us = each.client.deadline_us
        each.client.send(leader, ClaimGroup(99, partition, CONTEXT, GROUP, each.id, 0, 5, deadline_us))

    answers = [each.client.await_message(lambda message: message.request == 99)[0] for each in (member, other)]

    assert sorted(type(answer).__name__ for answer in answers) == ["ClaimIs", "Failed"]
    assert Code.HELD in [getattr(answer, "code", None) for answer in answers]


def test_one_entry_never_grants_two_claims_of_a_group(cluster, partition, member, other):
    leader = cluster.await_leader(partition)
    member.client.hello(leader)
    deadline_us = member.client.deadline_us
    messages = [
        ClaimGroup(101, partition, CONTEXT, GROUP, member.id, 0, 5, deadline_us),
        ResetGroup(102, partition, CONTEXT, GROUP, 0, deadline_us),
        ClaimGroup(103, partition, CONTEXT, GROUP, other.id, 0, 5, deadline_us),
        DeleteGroup(104, partition, CONTEXT, GROUP, deadline_us),
    ]
    for message in messages:
        member.client.send(leader, message)

    answers = {}
    for number in range(101, 105):
        wanted = lambda message, number=number: getattr(message, "request", 0) == number  # noqa: E731 - short as it is
        answers[number] = member.client.await_message(wanted)[0]

    assert isinstance(answers.pop(101), ClaimIs)
    assert {answer.code for answer in answers.values()} == {Code.HELD}


def test_a_claim_and_what_was_settled_outlive_their_leader(cluster, partition, member, other):
    member.claim()
    member.settle((1, 4), (7, 8), attempts=[[5, 1, True]])
    cluster.await_leader(partition).crash()

    reported = member.settle((5, 5))
    refused = other.claim()
    member.settle(release=True)
    claim = other.claim()

    assert (reported.checkpoint, refused) == (5, Code.HELD)
    assert (claim.checkpoint, claim.settled, claim.attempts) == (5, [(7, 8)], [])


def test_a_settlement_whose_answer_was_lost_can_be_retried_at_the_next_leader(cluster, partition, member, operator):
    member.claim()
    leader = cluster.await_leader(partition)
    fields = (GROUP, member.epoch, [[1, 3]], [], [[4, 5, "no"]], [], False)
    member.client.send(leader, SettleGroup(99, partition, CONTEXT, *fields, member.client.deadline_us))
    cluster.until(lambda: leader.state.replicas[partition].index.groups.find(CONTEXT, GROUP).checkpoint == 4)
    leader.crash()

    reported = member.settle((1, 3), parks=[[4, 5, "no"]])

    assert reported.checkpoint == 4
    assert operator.parked() == [ParkedRow(4, 5, "no", False)]


def test_an_isolated_leader_answers_pending_requests_and_settles_nothing(cluster, partition, member, operator):
    member.claim()
    leader = cluster.await_leader(partition)
    for host in cluster.hosts:
        if host is not leader:
            cluster.cut(leader, host)
    fields = (GROUP, member.epoch, [[1, 3]], [], [], [], False)
    member.client.send(leader, SettleGroup(99, partition, CONTEXT, *fields, member.client.deadline_us))

    reported, _ = member.client.await_message(lambda message: getattr(message, "request", 0) == 99)
    cluster.until(lambda: cluster.leader(partition) not in (None, leader))

    assert reported.code == Code.OPEN
    assert operator.row().checkpoint == 0


@pytest.mark.slow
def test_a_lease_counts_from_when_the_leader_began_to_lead(cluster, partition, member, other):
    member.claim()
    cluster.turns(LEASE_TURNS - 500)
    cluster.await_leader(partition).crash()
    cluster.await_leader(partition)
    cluster.turns(1000)

    early = other.claim()
    cluster.turns(LEASE_TURNS)

    assert early is Code.HELD
    assert isinstance(other.claim(), ClaimIs)


def states(cluster, partition):
    """Return the group's state at each replica, packed."""
    found = [host.state.replicas[partition].index.groups.find(CONTEXT, GROUP) for host in cluster.hosts]
    return {state.pack() for state in found if state is not None}


@pytest.mark.parametrize("checkpointed", [False, True])
def test_groups_are_as_they_were_after_a_restart_of_every_node(cluster, partition, member, operator, *, checkpointed):
    member.claim()
    member.settle((1, 2), (9, 9), attempts=[[3, 2, False]], parks=[[5, 1, "why"]])
    if checkpointed:
        cluster.turns(11_000)
        member.await_claim()
    before = operator.row()
    cluster.until(lambda: len(states(cluster, partition)) == 1)
    for host in cluster.hosts:
        host.crash()
    for host in cluster.hosts:
        host.start()

    after = operator.row()

    assert after == before
    assert operator.parked() == [ParkedRow(5, 1, "why", False)]
    cluster.until(lambda: len(states(cluster, partition)) == 1)


@pytest.mark.slow
def test_a_deleted_group_stays_deleted_after_a_restart(cluster, partition, member, operator):
    member.claim()
    cluster.turns(11_000)  # its row is stored
    member.settle(release=True)
    cluster.turns(LEASE_TURNS)
    assert operator.delete() == 1
    cluster.turns(11_000)  # and deleted
    for host in cluster.hosts:
        host.crash()
    for host in cluster.hosts:
        host.start()

    assert operator.row() is None
    assert all(not list(host.state.store.groups(partition)) for host in cluster.hosts)


@pytest.mark.slow
def test_a_replica_under_repair_rebuilds_its_groups(cluster, partition, member):
    member.claim()
    member.settle((1, 2), parks=[[5, 1, "why"]])
    cluster.until(lambda: len(states(cluster, partition)) == 1)
    victim = next(host for host in cluster.hosts if host is not cluster.await_leader(partition))
    cluster.turns(11_000)
    row = next(iter(victim.state.store.groups(partition)))
    key = group_key(partition, CONTEXT, GROUP)
    victim.engine.put("groups", [(key, b"x" + pack_group(partition, row)[1][1:])])
    victim.engine.commit()
    victim.crash()

    victim.start()
    under_repair = partition in victim.state.repairs
    cluster.until(lambda: partition in victim.state.replicas)
    cluster.until(lambda: victim.state.replicas[partition].applied > 0)

    assert under_repair
    cluster.until(lambda: len(states(cluster, partition)) == 1)
    assert states(cluster, partition) != set()


def test_operators_see_park_replay_and_discard(member, operator):
    member.claim()
    member.settle((1, 2), parks=[[3, 5, "first"], [6, 2, "second"], [9, 1, "third"]])

    marked = operator.replay([6])
    shown = operator.parked(count_max=2)
    reported = member.settle((4, 4))
    dropped = operator.replay([9], discard=True)
    member.settle(replayed=[6])

    assert (marked, dropped) == (1, 1)
    assert shown == [ParkedRow(3, 5, "first", False), ParkedRow(6, 2, "second", True)]
    assert (reported.replays, reported.checkpoint) == ([6], 4)
    assert operator.parked() == [ParkedRow(3, 5, "first", False)]
    assert astuple(operator.row())[3:] == (4, EVENTS, 2, 0, 1, 0, 0, 0)


def test_a_reset_ends_the_claim_and_the_next_claim_begins_there(member, operator):
    member.claim()
    member.settle((1, 20))

    operator.reset(3)

    assert member.settle((21, 22)) is Code.FENCED
    assert member.claim().checkpoint == 3


def test_a_group_is_deleted_when_its_members_are_gone_and_not_before(cluster, member, operator):
    member.claim()

    alive = operator.delete()
    cluster.turns(LEASE_TURNS)
    gone = operator.delete()

    assert (alive, gone, operator.delete()) == (Code.HELD, 1, 0)
    assert operator.names() == []
    assert operator.parked() is Code.GROUP_NOT_FOUND
    assert operator.replay() is Code.GROUP_NOT_FOUND


def test_a_heartbeat_costs_no_entry(cluster, partition, member):
    member.claim()
    log = cluster.await_leader(partition).state.replicas[partition].raft.log
    before = log.last_index

    member.keep_alive(3000)

    assert log.last_index == before


def test_appends_and_groups_share_a_log_across_a_change_of_leaders(cluster, partition, client, member):
    member.claim()
    for number in range(5):
        append_parts(client, partition, [(STREAM, [("Happened", f"more {number}")])])
        assert member.settle((number + 1, number + 1)).checkpoint == number + 1
    cluster.await_leader(partition).crash()

    assert client.version(STREAM) == EVENTS + 5
    assert member.settle((6, EVENTS + 5)).checkpoint == EVENTS + 5


def test_a_full_disk_refuses_logged_operations_and_accepts_heartbeats(cluster, member):
    member.claim()
    for host in cluster.hosts:
        host.full = True
    cluster.turns(100)

    reported = [member.settle((1, 1)), member.settle()]
    for host in cluster.hosts:
        host.full = False
    cluster.turns(2000)  # until each node has heard of it from the others

    assert reported[0] is Code.STORAGE_FULL
    assert isinstance(reported[1], SettledIs)
    assert member.settle((1, 1)).checkpoint == 1


@pytest.mark.slow
def test_leaders_measure_group_lag_and_parked_events(cluster, partition, member):
    member.claim()
    member.settle((1, 2), (9, 9), parks=[[5, 1, "why"]])
    leader = cluster.await_leader(partition)

    for host in cluster.hosts:
        measure_groups(host.state)
    held = {name: dict(getattr(leader.state.metrics, name)) for name in GAUGES}
    cluster.turns(LEASE_TURNS)
    measure_groups(leader.state)

    assert held == dict(
        zip(GAUGES, [{"default/mailer": EVENTS - 4}, {"default/mailer": 1}, {"default/mailer": 0}], strict=True)
    )
    assert leader.state.metrics.group_partitions_idle == {"default/mailer": 1}
    followers = [host.state.metrics for host in cluster.hosts if host is not leader]
    assert all(not metrics.group_lag_events for metrics in followers)


def test_a_group_s_lag_in_seconds_is_the_age_of_its_oldest_unsettled_event(cluster, partition, client, member):
    member.claim()
    cluster.turns(2000)
    append_parts(client, partition, [(STREAM, [("Happened", "later")])])
    cluster.turns(1000)
    state, ages = cluster.await_leader(partition).state, []

    for settled in [(2, EVENTS), (1, 1), (EVENTS + 1, EVENTS + 1)]:
        member.settle(settled)
        measure_group_ages(state)
        ages.append(state.metrics.group_lag_s["default/mailer"])

    assert ages == [3, 1, 0]


def test_a_group_s_lag_in_seconds_grows_while_timestamps_are_ahead(cluster, partition, client, member):
    member.claim()
    member.settle((1, EVENTS))
    state = cluster.await_leader(partition).state
    state.clock.observe((state.wall_us + 86_400 * 10**6) << 12)
    append_parts(client, partition, [(STREAM, [("Happened", "later")])])
    cluster.turns(3100)

    measure_group_ages(state)

    assert state.metrics.group_lag_s["default/mailer"] in (2, 3)


def test_a_group_s_lag_in_seconds_is_not_negative_if_the_clocks_go_back(cluster, partition, member, monkeypatch):
    member.claim()
    state = cluster.await_leader(partition).state
    monkeypatch.setattr(type(state.clocks), "agreed_us", lambda *_: 0)

    measure_group_ages(state)

    assert state.metrics.group_lag_s == {"default/mailer": 0}


def test_a_request_during_a_leadership_transfer_is_refused_or_accepted_and_never_lost(cluster, partition, member):
    member.claim()
    leader = cluster.await_leader(partition)
    replica = leader.state.replicas[partition]
    follower = next(host for host in cluster.hosts if host is not leader)
    member.client.hello(follower)
    transfer_target = follower.state.replicas[partition].raft.replica
    fields = (GROUP, member.epoch, [[1, 3]], [], [], [], False, member.client.deadline_us)
    member.client.send(leader, SettleGroup(98, partition, CONTEXT, *fields))
    leader.receive_queue.append(lambda _: replica.raft.transfer(transfer_target, cluster.now_us))
    member.client.send(leader, SettleGroup(99, partition, CONTEXT, *fields))

    answers = [
        member.client.await_message(lambda message, number=number: getattr(message, "request", 0) == number)[0]
        for number in (98, 99)
    ]

    assert {answer.code for answer in answers} == {Code.NOT_LEADER}
    assert cluster.await_leader(partition) is follower
    assert member.settle((1, 3)).checkpoint == 3


@pytest.mark.slow
def test_corruption_found_while_measuring_quarantines_the_replica_and_not_the_node(cluster, partition, member):
    member.claim()
    cluster.turns(11_000)
    for host in cluster.hosts:
        host.crash()
        space = CONTEXT_KEY.pack(partition, CONTEXT)
        for key, value in list(host.engine.scan("positions", space, space + b"\xff" * 9)):
            host.engine.put("positions", [(key, value[:-1] + bytes([value[-1] ^ 1]))])
        host.engine.commit()
        host.start()
    leader = cluster.await_leader(partition)

    measure_groups(leader.state)
    cluster.turns(1)

    assert partition in leader.state.repairs
    cluster.await_leader(partition)


def settlement(epoch, *settled):
    return SettleGroup(1, 1, CONTEXT, GROUP, epoch, list(settled), [], [], [], False, 1_000_000)


@pytest.mark.parametrize("applied", [0, 5])
def test_a_claim_that_is_unapplied_after_an_election_is_not_treated_as_ended(applied):
    index, outbox, client = EventIndex(1, NodeStore(MemoryEngine()), 0), Outbox({}), Client(b"route", "test", 0)
    if applied:
        record = pack_operation(Claim(CONTEXT, GROUP, b"m" * 16, 0, 5, 0))
        index.groups.apply(applied, unpack_record(record).payload, lambda _: EVENTS)
    desk = GroupRequestHandler(index, outbox, lambda: None, lambda: 0, 0)

    for message in (settlement(7), settlement(7, [1, 2])):
        desk.settle(client, message)
    refused = outbox.drain(0)
    bodies = []
    desk.close_turn(lambda body: bodies.append(body) or 8)

    assert refused == []
    assert len(list(iterate_body(bodies[0]))) == 2


@pytest.mark.parametrize(("inherited", "is_claimed", "answers"), [(7, False, 1), (7, True, 0), (8, False, 0)])
def test_no_lease_is_renewed_while_another_claim_may_be_in_the_log(inherited, is_claimed, answers):
    index, outbox, client = EventIndex(1, NodeStore(MemoryEngine()), 0), Outbox({}), Client(b"route", "test", 0)
    record = pack_operation(Claim(CONTEXT, GROUP, b"m" * 16, 0, 5, 0))
    index.groups.apply(7, unpack_record(record).payload, lambda _: EVENTS)
    index.applied, now_us = 7, 0
    desk = GroupRequestHandler(index, outbox, lambda: None, lambda: now_us, inherited)
    now_us = GROUP_LEASE_US
    if is_claimed:
        desk.claim(client, ClaimGroup(1, 1, CONTEXT, GROUP, b"o" * 16, 0, 5, 0))

    desk.settle(client, settlement(7))

    assert len(outbox.drain(0)) == answers


def test_a_settlement_of_an_unapplied_claim_counts_as_a_heartbeat():
    index, client = EventIndex(1, NodeStore(MemoryEngine()), 0), Client(b"route", "test", 0)
    now_us = 0
    desk = GroupRequestHandler(index, Outbox({}), lambda: None, lambda: now_us, 7)
    now_us = GROUP_LEASE_US // 2

    desk.settle(client, settlement(7))
    now_us = GROUP_LEASE_US

    assert desk.is_alive((CONTEXT, GROUP))


def test_a_listing_of_groups_in_the_turn_in_which_the_leader_steps_down_is_refused(cluster, client, partition):
    leader = cluster.await_leader(partition)
    replica = leader.state.touch(leader.state.replicas[partition])
    assert replica.raft.transfer(None, cluster.now_us)

    request = 1000
    while replica.raft.led_term:
        request += 1
        client.send(leader, ListGroups(request, partition, CONTEXT, None, client.deadline_us))
        cluster.turns(1)

    answer, _ = client.await_message(lambda message: getattr(message, "request", 0) == request)
    assert answer.code == Code.NOT_LEADER
