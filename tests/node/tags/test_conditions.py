"""The leader's check of append conditions: the overlay, undecided checks, budgets, refusals and repetitions."""

from unittest.mock import patch

import pytest

from rewind_cluster.access.grants import Grant, Permission
from rewind_cluster.access.users import User
from rewind_cluster.columns import pack_events, unpack_events
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.protocol.client_messages import AppendsDone, Code
from rewind_cluster.queries import ConditionRow, MatchRow
from rewind_cluster.tags import EMPTY_MAP, join_tags
from rewind_node.partition.appends import conditions
from rewind_node.partition.deletion.expiry import watermark_up_to
from rewind_node.partition.reads.range_reader import RangeReader

OK, FAILED, UNDECIDED = Code.OK, Code.CONDITION_FAILED, Code.UNDECIDED


def unless(*tags, types=(), after=None, prefix="{k}"):
    return ConditionRow((MatchRow(tuple(types), tags),), after, prefix)


def overlays(host):
    return host.state.replicas[1].leader.appender._overlays


def pause(hosts, *, is_paused=True):
    for host in hosts:
        host.paused = is_paused


@pytest.fixture
def writer(writer, cluster):
    """Return a writer whose first event, at position 1, has created the overlay."""
    assert writer.append(writer.run(kind="First", condition=unless("first"))) == [OK]
    cluster.turns(10)
    return writer


@pytest.mark.parametrize("turns", [0, 1, 2, 3, 4, 50])
def test_a_condition_sees_events_at_each_stage_from_the_draft_to_the_index(cluster, writer, turns):
    first_matches = {
        unless("a"): 2,
        unless("b", "a"): 4,
        unless("a", after=2): 4,
        unless("a", after=4): None,
        unless("a", types="U"): 4,
        unless("a", types="V"): None,
        unless("a", "c"): None,
        unless(types="VU"): 3,
        unless(after=2): 3,
        unless("a", prefix="{k}s"): 4,
        ConditionRow((MatchRow(("U",), ()), MatchRow((), ("a",))), 0, "{k}"): 2,
    }
    writer.send(writer.run("a", "a", stream="{k}other"), writer.run(kind="V"), writer.run("a", "b", kind="U"))
    cluster.turns(turns)

    runs = writer.send(*(writer.run(condition=each) for each in first_matches))

    for run, position in zip(runs, first_matches.values(), strict=True):
        answer = writer.answer(run)
        assert (answer[0], answer[3]) == (FAILED, position) if position else answer[0] == OK, run.condition


def test_one_of_the_writers_of_a_tag_wins_and_unrelated_writers_all_do(make_writer):
    writers = [make_writer() for _ in range(6)]

    sent = [each.send(each.run(tag, condition=unless(tag))) for each, tag in zip(writers, "aabacb", strict=True)]

    codes = [each.codes(*runs)[0] for each, runs in zip(writers, sent, strict=True)]
    assert codes == [OK, FAILED, OK, FAILED, OK, FAILED]


def test_unapplied_events_from_before_the_overlay_leave_a_check_undecided(make_writer):
    writer = make_writer()

    codes = writer.append(writer.run("a"), *(writer.run(condition=unless("a", after=after)) for after in (0, 1)))

    assert codes == [OK, UNDECIDED, OK]


def test_a_new_leader_accepts_no_condition_that_its_inherited_entries_break(cluster, writer, leader, followers):
    for host in followers:
        writer.client.hello(host)
    cluster.turns(300)
    end = leader.state.replicas[1].raft.log.last_index
    followers[1].crash()
    writer.send(writer.run("a"))
    replica = followers[0].state.replicas[1]
    cluster.until(lambda: replica.raft.log.last_index > end)
    leader.crash()
    followers[1].start()
    cluster.until(lambda: replica.leading)
    assert replica.index.position(1) == 1

    assert writer.append(writer.run(condition=unless("a")), host=followers[0]) == [UNDECIDED]
    assert writer.append(writer.run(condition=unless("a"))) == [FAILED]


@pytest.mark.parametrize("deletion", [(Tombstone.DELETED,), (Tombstone.ERASED,), (Tombstone.TRUNCATED, 3)])
def test_a_match_is_undecided_while_its_deletion_is_unapplied_and_then_no_match(writer, deletion):
    request = DeletionRequest(*deletion)
    writer.append(writer.run("a"))
    tombstone = writer.run(kind=request.tombstone.value, data=request.tombstone_data, deletion=request)

    assert writer.append(tombstone, writer.run(condition=unless("a"))) == [OK, UNDECIDED]
    assert writer.append(writer.run(condition=unless("a"))) == [OK]


def test_a_position_beyond_the_end_or_below_the_watermark_is_undecided(cluster, writer, leader):
    writer.append(writer.run("a"))
    cluster.turns(10)
    replica = leader.state.replicas[1]
    replica.leader.appender.add_watermark(watermark_up_to(replica.index, leader.state.store, 1, 2))
    leader.state.touch(replica)
    cluster.turns(1)

    codes = writer.append(*(writer.run(condition=unless("a", after=after)) for after in (3, 1, 2, None)))

    assert codes == [UNDECIDED, UNDECIDED, OK, OK]


def test_an_overlay_forgets_applied_events_and_is_dropped_when_unused(cluster, writer, leader):
    writer.append(writer.run("a"))
    cluster.turns(conditions.OVERLAY_IDLE_US // 1000 + 10)
    assert not overlays(leader)[1].events
    assert not overlays(leader)[1]._by_key

    writer.append(writer.run("a"))
    cluster.turns(10)

    assert not overlays(leader)


def test_an_overlay_that_is_dropped_for_its_size_lets_no_condition_pass(writer, monkeypatch):
    monkeypatch.setattr(conditions, "OVERLAY_EVENTS_MAX", 3)

    assert writer.append(writer.run("a", length=4), writer.run(condition=unless("a"))) == [OK, UNDECIDED]


@pytest.mark.parametrize("is_applied", [False, True])
def test_a_check_that_spends_its_budget_is_undecided_and_delays_no_other_append(cluster, writer, is_applied):
    writer.send(*(writer.run("a", stream="{k}other", length=1000, data=bytes(100)) for _ in range(6)), writer.run("a"))
    cluster.turns(50 * is_applied)

    assert writer.append(writer.run(condition=unless("a", prefix="{k}s")), writer.run()) == [UNDECIDED, OK]


@pytest.mark.parametrize("connections", [1, 3])
def test_a_flood_of_costly_checks_takes_few_reads_and_starves_no_other_connection(writer, make_writer, connections):
    writer.append(*(writer.run("a", stream="{k}other", length=100) for _ in range(30)))
    flooders = [make_writer() for _ in range(connections)]

    with patch.object(RangeReader, "read", autospec=True, side_effect=RangeReader.read) as read:
        floods = [each.send(*(each.run(condition=unless("a", prefix="{k}s")) for _ in range(50))) for each in flooders]
        assert writer.append(writer.run(condition=unless("b"))) == [OK]

    assert read.call_count <= 15
    for each, runs in zip(flooders, floods, strict=True):
        assert each.codes(runs[-1]) == [UNDECIDED]
        assert each.append(each.run(condition=unless("b"))) == [OK]


@pytest.mark.parametrize(("after", "code"), [(0, FAILED), (9, UNDECIDED)])
def test_a_refusal_waits_until_a_quorum_confirms_the_leader(cluster, writer, followers, after, code):
    pause(followers)
    runs = writer.send(writer.run(condition=unless(after=after)))
    cluster.turns(50)
    assert not any(isinstance(message, AppendsDone) for _, message, _ in writer.client.received)

    pause(followers, is_paused=False)

    assert writer.codes(*runs) == [code]


@pytest.mark.parametrize("answer", [[FAILED, "", 0, 1, True], [UNDECIDED, "", 9, 0, True]])
def test_the_refusal_of_an_attempt_in_doubt_is_logged_and_binds_the_next_leader(cluster, writer, leader, answer):
    (run,) = writer.send(writer.run(condition=unless(after=answer[2]), opens=b"\1"))
    assert writer.answer(run) == answer

    leader.crash()
    writer.client.hello(cluster.await_leader(1))
    run.condition = unless("would pass")

    assert writer.answer(*writer.send(run)) == answer


def test_a_session_deduplicates_before_the_condition_is_checked(writer):
    run = writer.run(condition=unless("a"))
    first = writer.answer(*writer.send(run))
    writer.append(writer.run("a"))

    assert writer.answer(*writer.send(run)) == first


def test_a_repetition_is_undecided_until_its_original_is_applied_and_then_takes_two_reads(writer):
    def run(**fields):
        made = writer.run("a", length=1000, condition=unless("a"), **fields)
        streams = [f"{{k}}{number}" for number in range(1000)]
        made.streams, made.expected, made.counts, made.parts = streams, [-1] * 1000, None, [1000]
        return made

    original = run()
    _, early = writer.send(original, run(events=original.events))
    first = writer.answer(original)
    assert writer.codes(early) == [UNDECIDED]

    with patch.object(RangeReader, "read", autospec=True, side_effect=RangeReader.read) as read:
        assert writer.answer(*writer.send(run(events=original.events))) == first

    assert read.call_count == 2


@pytest.mark.parametrize("opens", [b"", b"\x01"])
def test_a_repetition_with_other_tags_is_no_conflict_even_while_an_attempt_is_in_doubt(writer, opens):
    first = writer.run("a", stream="{k}new", expected=[0], condition=unless("a"))
    assert writer.append(first) == [OK]
    events = pack_events(unpack_events(first.events)._replace(metadatas=[join_tags(["b"], EMPTY_MAP)]))
    repetition = writer.run(events=events, stream="{k}new", expected=[0], condition=unless("b"), opens=opens)

    assert writer.append(repetition) == [Code.INVALID]


def test_the_leader_validates_a_condition_itself(writer):
    codes = {
        unless(prefix=""): Code.WRONG_PARTITION,
        unless(prefix="{k"): Code.WRONG_PARTITION,
        unless(prefix="{k}other"): Code.WRONG_PARTITION,
        unless("\x01"): Code.INVALID,
        ConditionRow((), None, "{k}"): Code.INVALID,
        unless(*map(str, range(65))): Code.TOO_LARGE,
    }

    assert writer.append(*(writer.run(condition=each) for each in codes)) == list(codes.values())


@pytest.mark.parametrize(("readable", "code"), [("default", FAILED), ("other", Code.ACCESS_DENIED)])
def test_a_condition_needs_the_permission_to_read_and_tags_do_not(writer, leader, readable, code):
    user = User("app", (), (Grant(Permission.APPEND, "default"), Grant(Permission.READ, readable)))
    leader.core.client_protocol._clients[writer.client.route(leader)].user = user

    assert writer.append(writer.run("a"), writer.run(condition=unless("a"))) == [OK, code]
