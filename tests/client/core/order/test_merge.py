"""The merge of partitions against a plain sort, with rows that overlap and timestamps that are equal."""

from functools import partial
from operator import attrgetter
from random import Random

import pytest

from rewind.core.base.rows import EventList, Rows
from rewind.core.order import merge
from rewind.core.order.merge import Merge
from rewind.events import Event
from rewind_cluster.columns import Events
from rewind_cluster.protocol.ranges import EventRow

PARTITIONS = (3, 1, 2)


def draw_ranges(random, partition, reverse):
    """Return a partition's ranges in the order of reading, each with its `through` and its last timestamp."""
    ranges, position, timestamp = [], 1, 10
    for _ in range(8):
        rows, after, oldest = [], position - 1, timestamp
        for _ in range(random.randint(1, 3)):
            size = random.randint(1, 6)
            offsets = random.choice([None, sorted(random.sample(range(size), random.randint(0, size)))])
            if count := size if offsets is None else len(offsets):
                row = EventRow(position, timestamp, offsets, ["s"] * count, [1] * count, None, b"")
                rows.append((row, Events(bytes(16 * count), ["T"] * count, [b""] * count, None)))
            position, newest = position + size, timestamp + size - 1
            timestamp = newest + random.choice([1, 1, 2, 9])
        found = Rows(partition, rows[::-1] if reverse else rows, sum(row.event_count for row, _ in rows), reverse)
        found = random.choice([found, EventList(partition, list(found.events()), found.count)])
        ranges.append((found, after, oldest) if reverse else (found, position - 1, newest))
    return ranges[::-1] if reverse else ranges


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("seed", range(25))
def test_events_come_sorted_and_the_checkpoint_covers_exactly_the_delivered(seed, reverse, monkeypatch):
    monkeypatch.setattr(merge, "SLICE_EVENTS", 4)
    random, sign, end = Random(seed), -1 if reverse else 1, 0 if reverse else 10_000
    left = {partition: draw_ranges(random, partition, reverse) for partition in PARTITIONS}
    events = [event for ranges in left.values() for rows, _, _ in ranges for event in rows.events()]
    events.sort(key=attrgetter("timestamp", "partition", "position"), reverse=reverse)
    merging, bounds = Merge(dict.fromkeys(PARTITIONS, 0), reverse=reverse), dict.fromkeys(PARTITIONS, 10_000 - end)
    delivered, unmerged = [], []

    while len(delivered) < len(events) or any(left.values()):
        partition = random.choice(PARTITIONS)
        if left[partition]:
            rows, through, bounds[partition] = left[partition].pop(0)
            unmerged += [rows] * bool(rows.count)
            merging.add(rows, through, partial(unmerged.remove, rows))
        else:
            bounds[partition] = end
        merging.set_watermark(min(bounds.values(), key=lambda bound: sign * bound), hold_last=random.random() < 0.3)
        for _ in range(random.randrange(8)):
            delivered += filter(None, [merging.pop()])

        assert delivered == events[: len(delivered)]
        if not reverse:
            assert [event for event in events if event.position <= merging.positions[event.partition]] == delivered
    assert unmerged == []


def test_a_decoded_range_counts_as_merged_only_when_the_consumer_is_near_its_end():
    merging, merged = Merge({1: 0, 2: 0}), []
    for partition, count in ((1, 500), (2, 1000)):
        events = [Event("s", number, "T", b"", number, number, partition, b"", None) for number in range(1, count + 1)]
        merging.add(EventList(partition, events, count), count, partial(merged.append, partition))
    merging.set_watermark(1000)

    counts = [len(merged) for _ in iter(merging.pop, None)]

    assert 999 - merge.SLICE_EVENTS <= counts.index(1) < 999
    assert 1500 - merge.SLICE_EVENTS <= counts.index(2) < 1500
