"""A sequence number that comes again with other events, as from a cloned process, gets no answer of the first."""

import uuid

import pytest
from raw_protocol.appends import AppendPart, AppendRequest

import rewind
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.records import VERSION_MAX
from rewind_node.testing import MemoryCluster

ONE, TWO = b"1" * 16, b"2" * 16


def part(stream="{k}a", ids=ONE + TWO, data=b"x", expected=-1):
    count = len(ids) // 16
    return AppendPart(stream, expected, pack_events(Events(ids, ["T"] * count, [data] * count, None)))


def probe(ids=ONE):
    return part(ids=ids, data=b"", expected=VERSION_MAX)


REPEATED = {
    "other data": ([part(data=b"y")], False),
    "other IDs": ([part(ids=TWO + ONE)], False),
    "fewer events": ([part(ids=ONE)], False),
    "other stream": ([part("{k}b")], False),
    "further stream": ([part(), part("{k}b")], False),
    "probe of another": ([probe(TWO)], False),
    "probe": ([probe()], True),
    "retry": ([part()], True),
}


@pytest.mark.parametrize("kind", REPEATED)
@pytest.mark.parametrize("stage", ["applied", "drafted", "proposed", "inherited", "conflict"])
def test_only_the_same_append_gets_the_answer_of_its_number(cluster, stage, kind):
    client, partition, (parts, is_same) = cluster.client(), cluster.partition_of("{k}a"), REPEATED[kind]
    client.session(partition)
    leader, first = cluster.leader(partition), [part(expected=0)]
    if stage == "conflict":  # The events are stored under another number, so the answer is a success too.
        assert cluster.client("other").append("{k}a", first[0].events)[0] == Code.OK
    log = leader.state.replicas[partition].raft.log
    last, others = log.last_index, [host for host in cluster.hosts if host is not leader]
    if stage in ("proposed", "inherited"):
        for host in others:
            cluster.cut(leader, host)
    client.send_append(leader, partition, [AppendRequest(1, False, first)])
    if stage == "applied":
        assert client.answer(partition, 1)[0] == Code.OK
    elif stage in ("proposed", "inherited"):
        cluster.until(lambda: log.last_index > last)
    if stage == "inherited":  # as a new leader finds it in its log
        replica = leader.state.replicas[partition]
        appender = replica.leader.appender
        tail = type(appender._uncommitted)(appender._index, replica.unapplied_entries())
        appender._uncommitted = appender._validator._uncommitted = tail

    client.send_append(leader, partition, [AppendRequest(1, True, parts), AppendRequest(2, False, [part()])], epoch=2)
    cluster.turns(2)
    cluster.heal()

    codes = {client.answer(partition, 1)[0] for _ in range(1 if stage in ("applied", "inherited") else 2)}
    assert codes - {Code.OK} == (set() if is_same else {Code.SETTLED})
    assert client.answer(partition, 2)[0] == (Code.OK if is_same else Code.EPOCH)


CHANGES = {
    "nothing": lambda _: None,
    "erased": lambda store: store.erase("order-1", [1]),
    "deleted": lambda store: store.delete_stream("order-1", expected=1),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("second", ["order-1", "order-2", "mark"])
def test_a_cloned_store_opens_its_own_session_and_stores_its_append(monkeypatch, second, change):
    client_id = uuid.uuid4()
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as reader:
        monkeypatch.setattr("rewind.engine.thread.uuid4", lambda: client_id)
        with rewind.connect(cluster.url) as original, rewind.connect(cluster.url) as clone:
            for store in (original, clone):
                store.append("starts", rewind.NewEvent("Started", b""))
            [writer], [copy] = original._engine.core._writers, (writers := clone._engine.core._writers)
            copy.session, copy._next_sequence = writer.session, writer._next_sequence
            writers._by_session[copy.partition, copy.session] = copy
            original.append("order-1", rewind.NewEvent("Placed", b"first"))
            CHANGES[change](reader)

            if second == "mark":
                clone.append_many([], marks={"mark": 1})
                assert reader.mark("mark") == 1
            else:
                result = clone.append(second, rewind.NewEvent("Placed", b"second"))
                assert next(reader.read(second, after=result.version - 1)).data == b"second"
