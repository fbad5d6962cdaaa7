"""The follower's side of AppendEntries: Raft's consistency check (paper, section 5.3).

An append is accepted if our log has the entry before it. Entries that we have are skipped, so reordered and duplicated
messages are harmless; an entry whose term conflicts with ours truncates the log from there; the rest is appended. The
reply must be sent only when all of it is durable.
"""

from collections.abc import Sequence

from rewind_cluster.entry import MEMBERSHIP, RECORDS, Entry
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import Membership, MembershipHistory
from rewind_cluster.raft.messages import Append, AppendReply


def accept(log: RaftLog, history: MembershipHistory, append: Append, *, full: bool) -> AppendReply:
    """Append what is acceptable of `append` and return the reply, or raise `DamagedError` if the logs contradict.

    With `full` storage, entries without events are still accepted: a new leader needs its first one to serve reads, and
    they are as small as the votes for which space is reserved.
    """
    if log.term_at(append.prev_index) != append.prev_term:
        hint = log.last_index_of_terms_to(append.prev_term, append.prev_index)
        return AppendReply(append.term, append.prev_index, True, hint, log.term_at(hint) or 0, full)
    continues = append.prev_index == log.last_index  # then the log has none of them
    unknown = append.entries if continues else _unknown(log, append.entries)
    taken = _without_events(unknown) if full else unknown
    if taken and taken[0].index <= log.last_index:
        log.truncate(taken[0].index)
        history.truncate(taken[0].index)
    append_entries(log, history, taken)
    matching = append.prev_index + len(append.entries) - len(unknown) + len(taken)
    return AppendReply(append.term, matching, False, 0, 0, full)


def append_entries(log: RaftLog, history: MembershipHistory, entries: Sequence[Entry]) -> None:
    """Add entries to the log; a membership counts from its entry on."""
    for entry in entries:
        if entry.kind is MEMBERSHIP:
            membership = Membership.unpack(entry.body)  # first: a malformed one must not get into the log
            log.append(entry)
            history.adopt(membership, entry.index)
        else:
            log.append(entry)


def _unknown(log: RaftLog, entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return the entries from the first one that the log lacks or contradicts."""
    for place, entry in enumerate(entries):
        if log.term_at(entry.index) != entry.term:
            return entries[place:]
    return ()


def _without_events(entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return the entries before the first one that may hold events."""
    for place, entry in enumerate(entries):
        if entry.kind is RECORDS:
            return entries[:place]
    return entries
