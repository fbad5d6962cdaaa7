"""Gaps in a stored log: one row covers several indexes, and the log's end stays verifiable."""

import pytest
from msgspec.structs import replace
from planted.plant import Change, Plant, planted

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import DELETION
from rewind_cluster.raft.membership import Member, Membership
from rewind_node.formation.log_report import read_log_report
from rewind_node.partition.applied.snapshots import SnapshotState
from rewind_node.partition.repair import LogCheck, Repair, RepairPhase
from rewind_node.storage.base import layout
from rewind_node.storage.log.prepared import Prepared
from rewind_node.storage.log.store import ReplicaState

STATE = ReplicaState(7, 3, 9, 0, b"members", 0, b"former", 0)
HORIZON = 50


def gap_of(entries, first, last, body=b""):
    return entries[last - 1].as_gap(first, entries[first - 1].previous_digest, HORIZON, body)


def spans(store):
    entries = map(Entry.decode, store.scan_entries(1, 1, store.last_index(1)))
    return [(entry.first_index, entry.index) for entry in entries]


@pytest.fixture
def entries(store, log):
    """Store ten entries of two pieces each, of which 3 to 7 are then replaced by a gap, and return the originals."""
    entries = [log.entry(bytes(5000)) for _ in range(10)]
    store.raise_format(DELETION)
    store.put_replica_state(1, STATE)
    store.append_entries(1, entries)
    store.rewrite_entries(1, [gap_of(entries, 3, 7)])
    store.commit()
    return entries


def test_a_gap_is_found_by_each_index_that_it_covers_and_frees_their_pieces(store, entries):
    gap = gap_of(entries, 3, 7).data

    assert [store.entry(1, index) for index in range(3, 8)] == [gap] * 5
    assert store.entries(1, 4, 5, 1 << 20) == [gap]
    assert store.entries(1, 2, 8, 1 << 20) == [entries[1].data, gap, entries[7].data]
    assert (store.last_index(1), store.engine.count("log:1"), store.engine.count(layout.PIECES)) == (10, 6, 5)


def test_a_gap_in_pieces_is_read_whole(store, entries):
    gap = gap_of(entries, 2, 8, bytes(9000))

    store.rewrite_entries(1, [gap])

    assert store.entry(1, 4) == gap.data


def test_a_lost_row_before_a_gap_is_not_taken_for_part_of_it(store, entries):
    store.engine.delete("log:1", [layout.U64.pack(2)])

    with pytest.raises(DamagedError, match="entry 2 of partition 1 is missing"):
        store.entry(1, 2)
    with pytest.raises(DamagedError, match="entry 2 of partition 1 is missing"):
        store.entries(1, 1, len(entries), 1 << 20)


@pytest.mark.usefixtures("entries")
def test_the_highest_index_that_a_damaged_row_can_name_is_reported_as_missing(store):
    with pytest.raises(DamagedError, match=f"entry {2**64 - 1} of partition 1 is missing"):
        store.entry(1, 2**64 - 1)


@pytest.mark.parametrize("first", [3, 8, 10])
@pytest.mark.parametrize("method", ["truncate", "drop_rows_from"])
def test_a_log_with_a_gap_is_truncated_and_continued(store, entries, method, first):
    getattr(store, method)(1, first)
    assert store.last_index(1) == first - 1

    store.append_entries(1, [gap_of(entries, first, 10)])

    assert store.last_index(1) == 10


def test_a_replaced_entry_trims_the_gap_that_covered_it(store, entries):
    store.replace_entry(1, gap_of(entries, 2, 4))
    store.replace_entry(1, entries[4])

    assert spans(store) == [(1, 1), (2, 4), (5, 5), (6, 7), (8, 8), (9, 9), (10, 10)]
    assert LogCheck(store, 1).walk(10, 1 << 20)


def test_a_check_continues_in_a_gap_that_has_grown_over_its_position(store, entries):
    check = LogCheck(store, 1)
    assert not check.walk(10, 1)

    store.rewrite_entries(1, [gap_of(entries, 1, 8)])

    assert check.walk(10, 1 << 20)


def repair(store, leader_entries=(), compacted=0):
    """Run a repair that gets its entries from a list, and return it once it ends or waits."""
    running = Repair(store, 1, "corrupt")
    for _ in range(20):
        running.work()
        rest = [entry for entry in leader_entries if entry.index >= (running.wanted or HORIZON)]
        if rest:
            first = rest[0] if rest[0].first_index == running.wanted else rest[0].trimmed(running.wanted)
            running.received(running.wanted, [first.data], compacted)
    return running


def test_a_corrupt_count_of_covered_indexes_is_repaired_without_the_leader(store, entries):
    store.engine.put(layout.NODE, [(b"covered:1", b"corrupt")])
    with pytest.raises(DamagedError, match="may end at 6 or 10"):
        store.last_index(1)

    assert repair(store).phase is RepairPhase.DONE
    assert store.last_index(1) == len(entries)


@pytest.mark.parametrize("row", [2, 7, 8, 10])
@pytest.mark.parametrize("leader_gap", [None, (2, 4), (5, 9), (1, 10)], ids=str)
@pytest.mark.parametrize("fault", ["value", "lost"])
def test_a_log_is_repaired_from_a_leader_whose_gaps_differ(store, entries, row, leader_gap, fault):
    store.put_replica_state(1, replace(STATE, applied=10))
    if fault == "lost":
        store.engine.delete("log:1", [layout.U64.pack(row)])
    else:
        store.engine.put("log:1", [(layout.U64.pack(row), b"no entry")])
    leader = list(entries)
    if leader_gap:
        leader[leader_gap[0] - 1 : leader_gap[1]] = [gap_of(entries, *leader_gap)]

    assert repair(store, leader).phase is RepairPhase.DONE
    assert store.last_index(1) == 10
    assert LogCheck(store, 1).walk(10, 1 << 20)


def test_a_corrupt_gap_at_the_end_of_a_log_does_not_shorten_it(store, entries):
    store.truncate(1, 8)
    gap = bytearray(store.entry(1, 7))
    gap[20] ^= 1
    store.engine.put("log:1", [(layout.U64.pack(7), bytes(gap))])

    assert repair(store, entries).phase is RepairPhase.DONE
    assert store.last_index(1) == 7


def test_a_repair_waits_for_a_leader_that_has_compacted_less(store, entries):
    store.put_replica_state(1, replace(STATE, compacted=9))
    store.engine.put("log:1", [(layout.U64.pack(7), b"no entry")])

    assert repair(store, entries, compacted=8).wanted == 3
    assert repair(store, [gap_of(entries, 3, 7)], compacted=9).phase is RepairPhase.DONE
    assert store.known_state(1).compacted == 9


def test_a_crash_during_a_repair_does_not_hide_the_horizon_of_a_gap_that_replaced_applied_entries(store, log):
    entries = [log.entry() for _ in range(10)]
    members = Membership({STATE.replica: Member("n1", voter=True)}).pack()
    store.put_replica_state(1, replace(STATE, applied=10, membership=members))
    store.append_entries(1, entries)
    store.engine.put("log:1", [(layout.U64.pack(4), b"no entry")])
    running = Repair(store, 1, "corrupt")
    while running.wanted is None:
        running.work()

    running.received(4, [gap_of(entries, 4, 6).data], HORIZON)

    assert not SnapshotState(store, 1).is_complete
    (end,) = read_log_report(store, Prepared("old")).logs
    assert (end.index, end.incomplete) == (3, True)


def test_a_trimmed_gap_is_not_attached_to_the_tail_of_a_deposed_leader(store, log):
    first = log.entry()
    deposed = [log.entry(b"never committed") for _ in range(3)]
    log.last = first
    committed = [first, *(log.entry(term=2) for _ in range(6))]
    store.put_replica_state(1, STATE)
    store.append_entries(1, [first, *deposed])
    store.engine.put("log:1", [(layout.U64.pack(4), b"no entry")])

    repair(store, [first, gap_of(committed, 2, 6), committed[6]])

    assert deposed[1].data not in store.rows_from(1, 1, 10), "an entry that was never committed is kept"


def test_a_repair_that_does_not_check_the_term_of_a_trimmed_gap_is_found(store, log):
    change = Change(Repair._is_contradicted_by, "- return entry.term != self._check.term\n+ return False")

    with planted(Plant("", "", "", 0, (), (change,))), pytest.raises(AssertionError, match="never committed"):
        test_a_trimmed_gap_is_not_attached_to_the_tail_of_a_deposed_leader(store, log)


def test_a_state_that_was_never_compacted_has_the_layout_of_older_versions(store):
    store.put_replica_state(1, STATE)
    before = store.engine.get(layout.RAFT, layout.U16.pack(1))

    store.put_replica_state(1, replace(STATE, compacted=12))

    assert len(before) == layout.STATE.size + len(b"membersformer") + layout.CHECKSUM.size
    assert store.known_state(1) == replace(STATE, compacted=12)
