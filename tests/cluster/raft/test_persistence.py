"""Persistence before counting and replying: Raft paper, figure 2; Ongaro's thesis, section 10.2.1."""

from typing import Any

from rewind_cluster.raft.messages import Append, AppendReply
from rewind_cluster.raft.outbox import PersistenceToken


def test_followers_alone_can_commit_while_the_leaders_disk_is_slow(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group[1].holds_disk = True

    entry = group.propose(1)
    group.settle()

    assert group.raft(1).commit == entry.index
    assert len(group[1].disk.log) < entry.index


def test_an_acknowledgement_does_not_leave_before_the_entries_are_durable(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group.take_sent()
    group[2].holds_disk = True

    group.propose(1)
    group.settle()

    assert group.messages(AppendReply, sender=2) == []
    group[2].sync()
    assert [reply.index for reply in group.messages(AppendReply, sender=2)] == [2]


def test_a_turns_acknowledgements_are_one(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group[2].holds_disk = True
    for _ in range(3):
        group.propose(1)
        group.settle()
    group.take_sent()

    group.crash(2)
    group.restart(2)
    for index in (1, 2, 3):
        group.put(1, 2, Append(1, index, 1, 1, (group[1].entries()[index],)))
        group.deliver(group.wire.pop())
    group[2].turn()

    assert [reply.index for reply in group.messages(AppendReply, sender=2)] == [4]


def test_a_mark_of_an_earlier_term_does_not_count_although_its_entry_has_come_back(make_group: Any) -> None:
    """The same entry is written, replaced by one leader and put back by the next; only the last write keeps it."""
    group = make_group(3)
    group.elect(2)
    entry = group.propose(2)
    other = group.replacement(3, b"between")
    node = group[1]
    node.holds_disk = True
    marks = []
    for sender, append in (
        (2, Append(1, 1, 1, 1, (entry,))),
        (3, Append(3, 1, 1, 1, (other,))),
        (2, Append(4, 1, 1, 1, (entry,))),
    ):
        group.put(sender, 1, append)
        group.deliver(group.wire.pop())
        marks.append(node.raft.take().token)

    node.raft.persisted(marks[0])

    assert (marks[0].index, marks[0].index_term) == (marks[2].index, marks[2].index_term)
    assert node.raft.log.persisted < entry.index
    node.raft.persisted(marks[2])
    assert node.raft.log.persisted == entry.index


def test_within_a_term_a_mark_counts_only_if_index_and_term_still_name_an_entry(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)
    group[1].holds_disk = True
    entry = group.propose(1)
    group.raft(1).take()

    group.raft(1).persisted(PersistenceToken(1, 1, entry.index, 9))

    assert group.raft(1).log.persisted < entry.index


def test_an_untouched_group_has_no_output(make_group: Any) -> None:
    group = make_group(3)
    group.elect(1)

    output = group.raft(1).take()

    assert output is group.raft(2).take()
    assert not output.writes
    assert (output.early, output.late, output.reads) == ([], [], [])
