"""The reader verifies the index: missing, duplicate or misplaced rows are corruption, never a shorter stream."""

import pytest
from raw_protocol.runs import answers, run_of, send

from rewind_cluster.columns import unpack_events
from rewind_cluster.errors import DamagedError
from rewind_node.partition.reads import stream_reader

STREAM = "{read}"
EVENTS = [f"e{version}" for version in range(1, 6)]  # an append, and so a row, each
HOLES = {
    "the oldest": lambda rows: rows[1:],
    "one between": lambda rows: rows[:2] + rows[3:],
    "the newest": lambda rows: rows[:-1],
    "all": lambda rows: rows[:0],
}
OVERLAPS = {
    "one twice": lambda rows: rows[:3] + rows[2:],
    "one over two versions": lambda rows: [rows[0], rows[1]._replace(event_count=2), *rows[2:]],
}


@pytest.fixture
def replica(cluster):
    client = cluster.client()
    partition = cluster.partition_of(STREAM)
    leader = cluster.leader(partition)
    for number, name in enumerate(EVENTS, 1):
        send(client, leader, partition, [run_of(number, [[(STREAM, number - 1, [name])]])])
        answers(client, 1)
    return leader.state.replicas[partition]


@pytest.fixture
def hide(replica, monkeypatch):
    """Return the function that changes what the index says of the stream's rows."""

    def hide(change):
        rows_of = type(replica.index.streams).rows

        def rows(index, context, stream, after, *, reverse, **_hints):
            changed = change(list(rows_of(index, context, stream, 0, reverse=False)))
            if reverse:
                return iter([row for row in reversed(changed) if row.first_version <= after])
            return iter([row for row in changed if row.last_version > after])

        monkeypatch.setattr(type(replica.index.streams), "rows", rows)

    return hide


def read(replica, after, *, reverse=False):
    chunk = replica.replies.reader.chunk(1, STREAM, after, 1000, 1_000_000, reverse=reverse)
    return [data.decode() for append in chunk.appends for data in unpack_events(append.events).datas]


def test_a_whole_index_is_read_from_anywhere_both_ways(replica, hide):
    hide(lambda rows: rows)

    assert [read(replica, after) for after in range(7)] == [EVENTS[after:] for after in range(7)]
    assert [read(replica, start, reverse=True) for start in range(6)] == [EVENTS[:start][::-1] for start in range(6)]
    assert read(replica, None, reverse=True) == EVENTS[::-1]


@pytest.mark.parametrize("lost", HOLES)
@pytest.mark.parametrize("reverse", [False, True])
def test_a_lost_row_is_corruption(replica, hide, lost, reverse):
    hide(HOLES[lost])

    with pytest.raises(DamagedError, match="hole"):
        read(replica, 5 if reverse else 0, reverse=reverse)


@pytest.mark.parametrize("change", OVERLAPS)
@pytest.mark.parametrize("reverse", [False, True])
def test_a_row_that_does_not_join_its_neighbours_is_corruption(replica, hide, change, reverse):
    hide(OVERLAPS[change])

    with pytest.raises(DamagedError, match=r"hole|another append"):
        read(replica, 5 if reverse else 0, reverse=reverse)


def test_a_row_that_begins_before_its_neighbour_ends_is_not_even_opened(replica, hide):
    hide(lambda rows: [*rows[:2], rows[2]._replace(first_version=2, event_count=2), *rows[3:]])

    with pytest.raises(DamagedError, match="overlap, at version 3"):
        read(replica, 0)


def test_a_read_that_needs_no_lost_row_is_served(replica, hide):
    hide(HOLES["the oldest"])

    assert read(replica, 1) == EVENTS[1:]
    with pytest.raises(DamagedError, match="hole"):
        read(replica, 3, reverse=True)


def test_an_earlier_answer_is_not_made_of_an_index_with_a_hole(cluster, replica, hide):
    hide(HOLES["one between"])
    client = cluster.client("other")
    leader = next(host for host in cluster.hosts if replica in host.state.replicas.values())
    again = run_of(1, [[(STREAM, 0, EVENTS)]])

    send(client, leader, replica.partition, [again])
    reported = cluster.until(lambda: replica.damage)

    assert "hole" in reported


@pytest.mark.parametrize("reverse", [False, True])
def test_appends_that_share_a_record_are_told_apart_by_stream_and_version(cluster, reverse):
    client, partition = cluster.client(), cluster.partition_of(STREAM)
    leader, other = cluster.leader(partition), f"{STREAM}-other"
    parts = [(other, 0, ["x"]), (STREAM, 0, EVENTS[:2]), (other, 1, ["y", "z"]), (STREAM, 2, EVENTS[2:3])]
    send(client, leader, partition, [run_of(1, [[part] for part in parts])])
    answers(client, len(parts))

    chunk = leader.state.replicas[partition].replies.reader.chunk(1, STREAM, None, 1000, 1_000_000, reverse=reverse)

    found = [(row.first_version, row.position, unpack_events(row.events).datas) for row in chunk.appends]
    assert found == sorted([(1, 2, [b"e1", b"e2"]), (3, 6, [b"e3"])], reverse=reverse)


@pytest.mark.parametrize(("after", "reverse", "versions"), [(1, False, [2, 3]), (4, True, [4, 3]), (9, True, [5, 4])])
def test_a_chunk_ends_with_the_last_event_that_was_asked_for(replica, after, reverse, versions):
    chunk = replica.replies.reader.chunk(1, STREAM, after, 2, 1_000_000, reverse=reverse)

    assert ([row.first_version for row in chunk.appends], chunk.more) == (versions, True)


@pytest.mark.parametrize("has_shrunk", [True, False], ids=["the stream has shrunk", "a new row overlaps"])
def test_an_index_that_contradicts_the_cached_rows_is_corruption(replica, hide, monkeypatch, has_shrunk):
    read(replica, 0)
    if has_shrunk:
        monkeypatch.setattr(replica.index, "head", lambda *_: 3)
        hide(lambda rows: rows[:3])
    else:
        key, cache = (replica.partition, 1, STREAM), replica.index.cache
        rows = cache.get(key, 0).rows_after(0)
        cache.put(key, rows[:4], 4)
        monkeypatch.setattr(stream_reader, "read_parts", lambda *_: (rows[3:], 0))

    with pytest.raises(DamagedError, match="hole, or an overlap"):
        read(replica, 0)
