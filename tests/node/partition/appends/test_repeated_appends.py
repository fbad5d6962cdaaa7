"""A repeated append is recognised by the IDs, types and data of its events together."""

from uuid import UUID

import pytest
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.columns import Events, pack_events
from rewind_cluster.protocol.client_messages import Code

A, B = (1, "T", b"a"), (2, "T", b"b")


def packed(*events, metadata=None):
    numbers, types, datas = zip(*events, strict=True)
    return pack_events(Events(b"".join(each.to_bytes(16) for each in numbers), types, datas, metadata))


@pytest.mark.parametrize(
    ("events", "duplicate"),
    [
        ([(1, "T", b"other")], [1]),
        ([(1, "U", b"a")], [1]),
        ([(1, "Ta", b"")], [1]),
        ([A, (2, "T", b"other")], [2]),
        ([(1, "T", b"other"), B, (3, "T", b"c")], [1]),
        ([A, B, (3, "T", b"c")], []),
        ([(9, "T", b"a")], []),
    ],
)
def test_other_content_is_refused_and_a_reused_id_is_named(cluster, events, duplicate):
    first = cluster.client("first")
    first.append("s", packed(A), 0)
    first.append("s", packed(B), 1)

    answer = cluster.client("rival").append("s", packed(*events), 0)

    assert answer == [Code.WRONG_VERSION, "s", 0, 2, False, *(UUID(int=each).hex for each in duplicate)]


def test_equal_content_with_other_metadata_gets_the_first_answer(cluster, places_of):
    first = cluster.client("first").append("s", packed(A, B), 0)

    again = cluster.client("again").append("s", packed(A, B, metadata=[b"\x81\xa1k\x01", None]), 0)

    assert places_of(again) == places_of(first)


def test_other_content_is_refused_while_the_first_append_is_uncommitted(cluster):
    client, partition = cluster.client(), cluster.partition_of("s")
    client.session(partition)
    appends = [packed(A), packed((1, "T", b"other")), packed(A)]
    requests = [AppendRequest(number, False, (AppendPart("s", 0, each),)) for number, each in enumerate(appends, 1)]

    client.send_append(cluster.leader(partition), partition, requests)

    assert [client.answer(partition, number)[0] for number in (1, 2, 3)] == [Code.OK, Code.WRONG_VERSION, Code.OK]


def test_a_logged_refusal_names_no_id_and_holds_at_the_next_leader_too(cluster):
    client, partition = cluster.client(), cluster.partition_of("s")
    client.append("s", packed(A), 0)
    refused = client.append("s", packed((1, "T", b"other")), 0, sequence=2, is_open=True)
    cluster.leader(partition).crash()
    client.hello(cluster.await_leader(partition))

    again = client.append("s", packed((1, "T", b"other")), 0, sequence=2, is_open=True)

    assert refused == again == [Code.WRONG_VERSION, "s", 0, 1, True]
