"""Replication of compacted logs: a gap covers several indexes, and is trimmed to what a follower lacks."""

import msgpack
import pytest

from rewind_cluster.entry import NO_DIGEST, Entry
from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.raft.messages import Append, Envelope, pack_envelope, unpack_envelope


def spans(node):
    return sorted({(entry.first_index, entry.index) for entry in map(Entry.decode, node.disk.log)})


def commit(group, leader, count):
    entries = [group.propose(leader, b"%d" % number) for number in range(count)]
    group.advance(200)
    return entries


def test_a_follower_whose_log_ends_inside_a_gap_gets_its_rest(make_group):
    group = make_group(3)
    group.elect(1)
    commit(group, 1, 3)
    group.crash(3)
    last = commit(group, 1, 6)[-1]
    group[1].compact(2, 9)

    group.restart(3)
    group.advance(500)

    assert spans(group[3]) == [(1, 1), (2, 2), (3, 3), (4, 4), (5, 9), (10, 10)]
    assert group[3].entries()[4].previous_digest == group[3].entries()[3].digest
    assert (group.raft(3).commit, group.raft(3).log.last_digest) == (10, last.digest)


def test_a_follower_keeps_the_entries_of_a_gap_that_it_has_committed(make_group):
    group = make_group(3)
    group.elect(1)
    commit(group, 1, 3)
    group.isolate(3)
    commit(group, 1, 4)
    gap = group[1].compact(2, 7)

    group.raft(3).step(Envelope(3, 1, 3, Append(1, 1, 1, 8, (gap,))), group.now_us)
    group[3].turn()

    assert spans(group[3]) == [(1, 1), (2, 2), (3, 3), (4, 4), (5, 7)]
    assert (group[3].damage, group.raft(3).commit) == (None, 7)


def test_a_gap_replaces_the_tail_of_a_deposed_leader(make_group):
    group = make_group(3)
    group.elect(1)
    group.isolate(1)
    for _ in range(4):
        group.propose(1, b"never committed")
    group.advance(3000)
    (leader,) = set(group.leaders()) - {1}
    last = commit(group, leader, 8)[-1]
    group[leader].compact(2, 9)

    group.heal()
    group.advance(1000)

    assert spans(group[1]) == [(1, 1), (2, 9), (10, 10)]
    assert group.raft(1).log.last_digest == last.digest


def test_a_replica_restarts_on_a_log_whose_terms_begin_with_gaps_and_is_elected(make_group):
    group = make_group(3)
    group.elect(1)
    commit(group, 1, 4)
    group.raft(1).transfer(2, group.now_us)
    group.advance(200)
    commit(group, 2, 5)
    term_starts = group.raft(3).log.term_starts()
    group[3].compact(1, 5)
    group[3].compact(6, 10)
    group.crash(3)
    group.restart(3)
    group.advance(200)

    group.raft(2).transfer(3, group.now_us)
    group.advance(200)
    last = commit(group, 3, 1)[-1]

    assert group.raft(3).log.term_starts()[:2] == term_starts == [(1, 1), (2, 6)]
    assert {node.raft.commit for node in group.nodes.values()} == {last.index}


@pytest.mark.parametrize("is_cached", [False, True])
def test_a_slice_inside_a_gap_begins_at_its_index_and_ends_with_the_gap(make_group, is_cached):
    group = make_group(3)
    group.elect(1)
    group.crash(3)
    commit(group, 1, 8)
    gap = group[1].compact(2, 8)
    group.restart(3)
    group.advance(500)

    (rest,) = group.raft(3 if is_cached else 1).log.slice(4, 5, 1000)

    assert (rest.first_index, rest.index, rest.digest, rest.is_trimmed) == (4, 8, gap.digest, True)


def test_a_trimmed_gap_after_an_entry_of_another_term_is_refused(make_group):
    group = make_group(3)
    group.elect(1)
    group.raft(1).transfer(2, group.now_us)
    group.advance(200)
    commit(group, 2, 5)
    rest = group[2].compact(2, 6).trimmed(4)

    packed, frames = pack_envelope(Envelope(3, 2, 1, Append(2, 3, 1, 7, (rest,))))

    with pytest.raises(ProtocolError, match="continues a gap of term 2 after term 1"):
        unpack_envelope(msgpack.unpackb(msgpack.packb(packed)), iter(frames))


@pytest.mark.parametrize(("first_index", "horizon"), [(0, 9), (3, 9), (1, 2), (1, 0)])
def test_a_gap_with_impossible_bounds_is_corrupt(make_group, first_index, horizon):
    group = make_group(1)
    group.elect(1)

    with pytest.raises(DamagedError, match="compacted entry 2 cannot begin"):
        group.propose(1).as_gap(first_index, NO_DIGEST, horizon)


def test_any_flipped_bit_of_a_compacted_entry_is_detected(make_group):
    group = make_group(1)
    group.elect(1)
    original = group.propose(1, b"events")
    partial = original.as_partial(b"rest", 9)
    assert (partial.digest, bytes(partial.body), partial.event_count) == (original.digest, b"rest", 1)

    for bit in range(8 * len(partial.data)):
        flipped = (int.from_bytes(partial.data) ^ 1 << bit).to_bytes(len(partial.data))
        with pytest.raises(DamagedError):
            Entry.decode(flipped)
