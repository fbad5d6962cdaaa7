"""The native `apply_records` leaves the same state as its reference, and reports the same corruption."""

from collections import Counter
from random import Random

import pytest
from fuzzing.alterations import PARSER_SEEDS, altered

from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.fast import PAIRS, Pair
from rewind_cluster.records import RecordBatch, pack_record, pack_run, pack_session
from rewind_node.partition.applied.applying import Applied, EventIndex
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import Store

PAIR = PAIRS["apply_records"]
SESSIONS = 3  # The log also has appends of one more, which stands for an evicted one.
ODD_FIELDS = (None, -1, 0, 1, 5, (1 << 64) - 1, "a", [], [0], [2], [9], [1 << 63], [1, 1], [""], ["a\0"], ["a" * 256])


def entry_of(index, body, context=0, position=0, count=0):
    place = {"context": context, "first_position": position, "event_count": count}
    return Entry.build(
        RECORDS, term=1, index=index, timestamp=index << 12, previous_digest=NO_DIGEST, body=body, **place
    )


def random_log(draw):
    yield from (entry_of(number + 1, pack_session("")) for number in range(SESSIONS))
    positions, versions, sequences = Counter(), Counter(), Counter()
    for index in range(SESSIONS + 1, 150):
        context, body, count = draw.randint(1, 2), b"", 0
        for _ in range(draw.choice([1, 1, 3])):
            session, size = draw.randint(1, SESSIONS + 1), draw.choice([1, 1, 4])
            streams = draw.sample(["a", "é", "{k}c", f"new-{index}"], 2 if draw.random() < 0.1 else 1)
            sequence, firsts = sequences[session] + 1, [versions[context, each] + 1 for each in streams]
            low, counts = max(1, sequence - draw.choice([0, 0, 0, 1, 3])), None if size == 1 else [size] * len(streams)
            body += pack_run(RecordBatch(session, sequence, low, count, streams, firsts, counts, None), b"events")
            versions.update({(context, each): size for each in streams})
            sequences[session] += len(streams)
            count += size * len(streams)
        yield entry_of(index, body, context, positions[context] + 1, count)
        positions[context] += count


def states(apply, entries):
    """Apply entries between checkpoints, and yield the result and the whole state after each."""
    index = EventIndex(1, Store(MemoryEngine()), 0)
    streams, table, positions = index.streams, index.sessions, index.positions
    for entry in entries:
        try:
            apply(index, entry, None, applied := Applied([], [], []))
        except DamagedError as error:
            yield str(error)
            return
        index.applied = entry.index
        sessions = [
            (key, each.low, each.unstored, each.runs, each.answer(each.last)) for key, each in table._sessions.items()
        ]
        rows = streams._fresh, streams._row_counts, streams.row_count, streams.added, positions._fresh
        yield repr((applied, rows, positions.known_heads, sessions, [*table._changed], table._deleted))
        if entry.index % 40 == 0:
            index.begin_checkpoint()
        while entry.index % 40 == 10 and index.checkpointing:
            index.write_checkpoint(1000)


@pytest.mark.parametrize("seed", range(10))
def test_a_random_log_gives_the_same_states_and_most_entries_need_no_reference(native, seed):
    entries, left = list(random_log(Random(seed))), []
    watched = Pair(PAIR.reference, (lambda *call: left.append(PAIR.reference(*call)), *PAIR.given[1:]))

    found = list(states(watched.replacement(native), entries))

    assert found == list(states(PAIR.reference, entries))
    assert len(found) == len(entries) > 3 * len(left)


def test_an_entry_that_does_not_fit_is_handled_identically(native):
    first, run = (RecordBatch(1, number, number, 0, ["a"], [number], None, None) for number in (1, 2))
    before, sound = [entry_of(1, pack_session("")), entry_of(2, pack_run(first, b""), 1, 1, 1)], pack_run(run, b"")
    bodies = [pack_record(1, run._replace(**{name: odd})) for name in run._fields for odd in ODD_FIELDS]
    bodies += [sound[:size] for size in range(len(sound))]
    lasts = [entry_of(3, body, 1, 2, 1) for body in bodies]
    lasts += [entry_of(3, sound, 1, position, count) for position in range(4) for count in range(3)]

    for last in lasts:
        assert list(states(PAIR.replacement(native), [*before, last])) == list(states(PAIR.reference, [*before, last]))


@pytest.mark.parametrize("seed", PARSER_SEEDS)
@pytest.mark.slow
def test_altered_entries_are_applied_identically(native, seed):
    chance, compiled = Random(seed), PAIR.replacement(native)
    entries = list(random_log(chance))

    for _ in range(300):
        *before, last = entries[: SESSIONS + chance.randint(2, 7)]
        body = altered(bytes(last.body), chance)
        log = [*before, entry_of(last.index, body, last.context, last.first_position, last.event_count)]

        assert list(states(compiled, log)) == list(states(PAIR.reference, log))
