"""The short forms repeat rules of the general code, so replies and logs must be the same without them."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace
from node_cores.cluster import DEFAULT, Cluster

from rewind_cluster.batches import AppendRun, pack_runs
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.feature_levels import PROGRAM
from rewind_cluster.protocol.client_messages import (
    ANY_VERSION,
    SESSION_WINDOW,
    AppendBatch,
    AppendsDone,
    Failed,
    ReadStream,
    StreamIs,
)
from rewind_cluster.queries import ConditionRow, MatchRow
from rewind_cluster.raft.leadership import Leadership
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.tags import EMPTY_MAP, join_tags
from rewind_node.partition.appends.steady import SteadyAppender
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.reads.stream_reader import StreamReader

SHORT_FORMS = (  # Each has what it returns when it leaves its work to the general code.
    (SteadyAppender, "append_single", False),
    (SteadyAppender, "propose_draft", False),
    (SteadyAppender, "apply_singles", 0),
    (DataPartition, "is_idle", False),
    (Leadership, "partner_acknowledged", False),
    (Leadership, "partner_confirmed", False),
    (RaftLog, "extend", None),
    (StreamReader, "cached_chunk", None),
)
PARTITIONS = (1, 2)
FLAWS = ("retry", "window", "low", "version", "name", "partition", "session", "context", "epoch", "late", "events")
FLAWS += ("owner", "retry", "epoch")
ERASURE = DeletionRequest(Tombstone.ERASED)


def append_at_random(draw, client, stream, version, other, **fields):
    """Send a single append, which sometimes has a flaw. `other` is a client, and `fields` replace those of the run."""
    cluster, flaw = client.cluster, draw.choice(FLAWS) if draw.random() < 0.2 else None
    partition = cluster.partition_of(stream) if flaw != "partition" else 3 - cluster.partition_of(stream)
    client.sequences[partition] += flaw != "retry"
    number, count = client.sequences[partition] or 1, draw.choice([1, 1, 3])
    tags = draw.choice([None, None, [join_tags(["a"], EMPTY_MAP)] * count])
    run = AppendRun(
        number + SESSION_WINDOW * (flaw == "window"),
        b"",
        [stream + "\n" * (flaw == "name")],
        [version + 7 if flaw == "version" else draw.choice([version, ANY_VERSION, ANY_VERSION])],
        None if count == 1 else [count],
        None,
        pack_events(Events(draw.randbytes(16 * count), ["T" * (flaw != "events")] * count, [b"d"] * count, tags)),
    )
    batch = AppendBatch(
        partition,
        DEFAULT + 9 * (flaw == "context"),
        (other if flaw == "owner" else client).sessions[partition] + (flaw == "session"),
        1 if flaw == "epoch" else cluster.now_us,
        max(1, number - draw.randrange(3)) if flaw != "low" else number + 1,
        0 if flaw == "late" else client.deadline_us,
        0,
    )
    client.send(cluster.leader(partition), batch, *pack_runs([replace(run, **fields)]))


def request_at_random(draw, client, other, step):
    """Send an append or a read. Late steps have erasures and conditions, which end some short forms for long."""
    cluster, stream = client.cluster, draw.choice(["a", "b", "c", "é", "{k}x", f"new-{step}"])
    if not all(map(cluster.leader, PARTITIONS)):
        return
    leader = cluster.leader(partition := cluster.partition_of(stream))
    index, fields = leader.state.replicas[partition].index, {}
    version, position = index.head(DEFAULT, stream), index.position(DEFAULT)
    if step > 700 and draw.random() < 0.05:
        tombstone = Events(draw.randbytes(16), [ERASURE.tombstone.value], [ERASURE.tombstone_data], None)
        fields = {"deletion": ERASURE, "events": pack_events(tombstone), "counts": None}
    elif step > 800 and stream == "{k}x" and draw.random() < 0.5:
        append_at_random(draw, other, stream, version, client)
        fields = {"condition": ConditionRow((MatchRow((), ("a",)),), position, "{k}")}
    if fields or draw.random() < 0.6:
        append_at_random(draw, client, stream, version, other, **fields)
        return
    after, bytes_max = max(0, version - draw.choice([2, 9, 9, 9, 40])), 50 if draw.random() < 0.1 else 1 << 20
    wanted = after, draw.choice([5, 99, 99, 99]), bytes_max, draw.random() < 0.1, True, 9999 * (draw.random() < 0.1)
    client.send(leader, ReadStream(step, partition, DEFAULT, stream, *wanted, client.deadline_us))


def disturb(cluster, step):
    """Do what the nodes do by themselves, or suffer."""
    for host in cluster.hosts:
        host.full = 500 < step < 510 or (step > 1000 and host is not cluster.leader(1))
        if step == 300:
            host.core.finish()  # After this checkpoint, versions come from the store.
        for replica in (each for each in map(host.state.replicas.get, PARTITIONS) if each.leading):
            if step in (600, 620, 640):
                host.state.touch(replica).raft.transfer(None, cluster.now_us)
            if step == 750:
                last = replica.raft.log.entry(replica.applied)
                everything = LowWatermark(DEFAULT, replica.index.position(DEFAULT), last.index, last.last_timestamp)
                host.state.touch(replica).log_watermark(everything)


def take_replies(client):
    """Return what a client has received, without the order of one turn's replies and without the node's clock."""
    replies = []
    for _, message, frames in client.received:
        if type(message) is AppendsDone:
            replies += [(message.partition, message.epoch, *answer) for answer in message.answers]
        elif type(message) is StreamIs:
            replies.append((replace(message, clock=0), frames))
        elif type(message) is Failed:
            replies.append(message)
    client.received.clear()
    return sorted(map(repr, replies))


def history(seed, hosts):
    """Run random requests, and return the replies of each millisecond, and then each replica's log and state."""
    cluster, draw = Cluster(hosts, len(PARTITIONS), hosts, seed, PROGRAM).start(), Random(seed)
    cluster.until(lambda: all(host.state.map.level == PROGRAM for host in cluster.hosts))
    clients, found = [cluster.client(name) for name in "abc"], []
    for client in clients:
        for partition in PARTITIONS:
            client.session(partition)
    for step in range(1250):
        for client in draw.choices(clients, k=draw.choice([0, 0, 1, 1, 3])):
            request_at_random(draw, client, draw.choice(clients), step)
        disturb(cluster, step)
        cluster.turns(1)
        found.append([take_replies(client) for client in clients])
    cluster.turns(600)
    replicas = [host.state.replicas[partition] for host in cluster.hosts for partition in PARTITIONS]
    return found + [
        (each.raft.log.last_digest, each.applied, each.tail_bytes, each.index.snapshot()) for each in replicas
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "hosts"), [(1, 3), (2, 3), (3, 3), (4, 5)])
def test_replies_and_logs_are_the_same_without_the_short_forms(seed, hosts, monkeypatch):
    taken = Counter()
    # All reads are served at the same point of a turn. An earlier one would rightly see fewer events.
    monkeypatch.delattr(DataPartition, "serve_steady")
    monkeypatch.setattr(DataPartition, "request_snapshot", lambda _: False)  # It too may come a turn earlier.
    for owner, name, _ in SHORT_FORMS:
        short = getattr(owner, name)

        def counted(*arguments, short=short, name=name):
            taken[name] += bool(result := short(*arguments))
            return result

        monkeypatch.setattr(owner, name, counted)
    with_short_forms = history(seed, hosts)
    for owner, name, refusal in SHORT_FORMS:
        monkeypatch.setattr(owner, name, lambda *_, refusal=refusal: refusal)

    assert history(seed, hosts) == with_short_forms
    for _, name, _ in SHORT_FORMS:
        assert taken[name] == 0 if hosts == 5 and name.startswith("partner") else taken[name] > 10, name
