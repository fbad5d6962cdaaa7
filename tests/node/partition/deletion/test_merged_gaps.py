"""The gaps that compaction makes of adjacent entries."""

from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_node.partition.deletion.entry_compaction import merge_gaps


def test_the_first_records_of_a_term_keep_their_digest():
    """Only that digest tells two histories apart whose leaders had the same term."""
    entries = []
    for index, kind in enumerate([EntryKind.NOOP, *[EntryKind.RECORDS] * 4], 1):
        digest = entries[-1].digest if entries else NO_DIGEST
        entries.append(Entry.build(kind, term=2, index=index, timestamp=index, previous_digest=digest))

    merged = merge_gaps(entries, [False, True, True, True, True], 6)

    assert [(each.index, each.digest) for each in merged] == [
        (each.index, each.digest) for each in entries[:2] + entries[4:]
    ]
