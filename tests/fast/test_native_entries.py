"""The native functions for many entries at once give what their references do, also for corrupt input."""

from random import Random
from zlib import crc32

import pytest

from rewind_cluster.deletion.records import Deletion, pack_deletion
from rewind_cluster.entry import HEADER_BYTES, NO_DIGEST, RECORDS, SEALED_BYTES, Entry, EntryKind
from rewind_cluster.errors import DamagedError
from rewind_cluster.fast import PAIRS
from rewind_cluster.records import RecordBatch, RecordKind, pack_record, pack_run, pack_session

RUN = pack_run(RecordBatch(1, 1, 1, 0, ["a"], [1], None, None), b"events")
MARK = pack_record(RecordKind.MARK, (0, 0, 0, {"m": 1}))


def random_log(draw, length):
    """Return a chain of entries, most of which are ordinary."""
    entries, term, digest = [], 1, NO_DIGEST
    for index in range(1, length + 1):
        term += draw.random() < 0.05
        body, count = draw.choice([(RUN, 1)] * 6 + [(RUN * 2, 2), (RUN + MARK, 1), (pack_session(""), 0), (b"", 0)])
        kind = RECORDS if body else EntryKind.NOOP
        entry = Entry.build(kind, term, index, index << 12, digest, body, first_position=index, event_count=count)
        if count and draw.random() < 0.1:
            entry = draw.choice([entry.as_partial(body, 999), entry.as_gap(index, digest, 999), entry.as_split(body)])
        entries.append(entry)
        digest = entry.digest
    return entries


def flipped(data):
    """Yield an entry with each byte altered, and those of its header also under a valid checksum."""
    for place, byte in enumerate(data):
        changed = data[:place] + bytes([byte ^ 1]) + data[place + 1 :]
        yield changed
        if place < SEALED_BYTES:
            yield changed[:SEALED_BYTES] + crc32(changed[:SEALED_BYTES]).to_bytes(4) + changed[HEADER_BYTES:]


def agreed(native, name, *arguments):
    """Return the result or the error on which a native function and its reference agree."""
    found = []
    for function in PAIRS[name].replacement(native), PAIRS[name].reference:
        try:
            found.append(function(*arguments))
        except DamagedError as error:
            found.append(str(error))
    assert found[0] == found[1]
    return found[0]


@pytest.mark.parametrize("seed", range(3))
def test_the_entries_that_follow_one_end_before_the_first_unusual_one(native, seed):
    entries = random_log(Random(seed), 100)
    frames = [entry.data for entry in entries]

    for start, entry in enumerate(entries, 1):
        following = agreed(native, "decode_following", entry, frames, start)

        assert following == entries[start : start + len(following)]
        for rest in entries[start + len(following) :][:1]:
            assert rest.term != entry.term or rest.kind is not RECORDS or rest.horizon or rest.is_split


def test_no_altered_entry_follows_another_together_with_its_successor(native):
    entries = [Entry.build(RECORDS, 1, 1, 1, NO_DIGEST, RUN)]
    for index in (2, 3, 4):
        entries.append(Entry.build(RECORDS, 1, index, index, entries[-1].digest, RUN))
    first, second, third, fourth = (entry.data for entry in entries)

    for changed in (*flipped(third), *(third[:size] for size in range(len(third))), second, fourth):
        assert len(agreed(native, "decode_following", entries[0], [first, second, changed, fourth], 1)) in (1, 2)


def test_entries_with_other_records_than_appends_are_found(native):
    entries = random_log(Random(0), 300)

    found = agreed(native, "with_other_records", entries)

    assert found == [entry for entry in entries if not entry.event_count or MARK in entry.data]


def test_deletions_are_counted_identically(native):
    tombstone = pack_run(RecordBatch(1, 1, 1, 0, ["a"], [2], None, None), b"$deleted")
    bodies = [tombstone, tombstone + pack_deletion(Deletion("a", 2, 2)), RUN + MARK]
    entries = [Entry.build(RECORDS, 1, 1, 1, NO_DIGEST, body, first_position=1, event_count=1) for body in bodies]

    assert agreed(native, "count_deletions", [*entries, entries[1].as_partial(bodies[1], 9)]) == 2
