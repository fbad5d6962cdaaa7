"""The short forms repeat rules of the general code, so replies and logs must be the same without them."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace
from node_cores.cluster import DEFAULT, Cluster, events_named
from node_cores.keyed import Keyed

from rewind_cluster.batches import AppendRun, pack_runs
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.feature_levels import PROGRAM
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import (
    ANY_VERSION,
    SESSION_WINDOW,
    AppendBatch,
    AppendsDone,
    Code,
    CreateContext,
    DeleteContext,
    Failed,
    ReadStream,
    StreamIs,
)
from rewind_cluster.queries import ConditionRow, MatchRow
from rewind_cluster.raft.steady import SteadyRaft
from rewind_cluster.tags import EMPTY_MAP, join_tags
from rewind_node.partition import read_queue
from rewind_node.partition.appends import appender, steady
from rewind_node.partition.appends.steady import SteadyAppender
from rewind_node.partition.data_leader import DataLeader
from rewind_node.partition.read_queue import ReadQueue
from rewind_node.partition.reads.stream_reader import StreamReader

SHORT_FORMS = (  # Each has what it returns when it leaves its work to the general code.
    (SteadyAppender, "append_single", False),
    (SteadyAppender, "propose_draft", False),
    (SteadyAppender, "apply_singles", 0),
    (DataLeader, "is_idle", False),
    (SteadyRaft, "step_append", None),
    (StreamReader, "cached_chunk", None),
)
PARTITIONS = (1, 2)
FLAWS = ("retry", "window", "low", "version", "name", "partition", "session", "context", "epoch", "late", "events")
FLAWS += ("owner", "retry", "epoch")
ERASURE = DeletionRequest(Tombstone.ERASED)
GRANTS = "read shop,append shop,administer shop"


def erasure(event_id):
    """Return the fields that make a run an erasure."""
    tombstone = Events(event_id, [ERASURE.tombstone.value], [ERASURE.tombstone_data], None)
    return {"deletion": ERASURE, "events": pack_events(tombstone), "counts": None}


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
        fields = erasure(draw.randbytes(16))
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
                replica.leader.log_watermark(everything)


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


def logs_and_states(cluster):
    replicas = [host.state.replicas[partition] for host in cluster.hosts for partition in host.state.map.partitions]
    return [(each.raft.log.last_digest, each.applied, each.tail_bytes, each.index.snapshot()) for each in replicas]


def compare(run, monkeypatch):
    """Assert that `run` returns the same without the short forms, and return how often each has done the work."""
    taken = Counter()
    monkeypatch.setattr(DataLeader, "request_snapshot", lambda _: False)  # It may rightly come a turn earlier.
    for owner, name, _ in SHORT_FORMS:
        short = getattr(owner, name)

        def counted(*arguments, short=short, name=name):
            result = short(*arguments)
            taken[name] += bool(result)
            return result

        monkeypatch.setattr(owner, name, counted)
    with_short_forms = run()
    for owner, name, refusal in SHORT_FORMS:
        monkeypatch.setattr(owner, name, lambda *_, refusal=refusal: refusal)

    assert run() == with_short_forms
    return taken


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
    return found + logs_and_states(cluster)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "hosts"), [(1, 3), (2, 3), (3, 3), (4, 5)])
def test_replies_and_logs_are_the_same_without_the_short_forms(seed, hosts, monkeypatch):
    # An early read rightly misses an append that commits later in its turn. So early reads are left to the scripts.
    serve = ReadQueue.serve
    monkeypatch.setattr(ReadQueue, "serve", lambda *arguments, only_from_memory: only_from_memory or serve(*arguments))

    taken = compare(lambda: history(seed, hosts), monkeypatch)

    for _, name, _ in SHORT_FORMS:
        assert taken[name] > 10, name


# Scripts. Each begins in the steady state with a cached stream, and asserts that its situation occurs.


class Writer:
    """A user with one stream, in a cluster of one partition. `history` has the replies of each millisecond."""

    def __init__(self):
        self.cluster = cluster = Cluster(3, 1)
        self.keyed = Keyed(cluster)
        cluster.until(lambda: all(host.state.map.level == PROGRAM for host in cluster.hosts))
        admin, controller = self.keyed.admin, cluster.leader(CONTROL)
        admin.hello(controller)
        self.context = admin.ask(controller, CreateContext, "shop", False, admin.deadline_us)[0].number
        self.client = self.keyed.user("writer", GRANTS)
        self.history, self.chunks, self.sequence, self.epoch = [], [], 0, 1
        self.connect()
        assert self.commands(10) == [Code.OK] * 20

    def connect(self):
        """Let all nodes catch up, and greet them."""
        self.cluster.turns(200)
        self.leader = self.cluster.await_leader(1)
        self.followers = [host for host in self.cluster.hosts if host is not self.leader]
        self.session = self.client.session(1)
        for host in self.cluster.hosts:
            self.client.hello(host)

    def append(self, sequence=None, *, low=1, **fields):
        """Send a single append, by default with the next number. `fields` replace those of the run."""
        self.sequence += sequence is None
        number = sequence or self.sequence
        run = AppendRun(number, b"", ["a"], [ANY_VERSION], None, None, events_named(f"secret-{number}"))
        batch = AppendBatch(1, self.context, self.session, self.epoch, low, self.client.deadline_us, 0)
        self.client.send(self.leader, batch, *pack_runs([replace(run, **fields)]))

    def read(self, host=None, at_least=0, deadline_us=None):
        """Send a read of the whole stream: to a host, or else a fresh one."""
        wanted = 0, 99, 1 << 20, False, host is None, at_least, deadline_us or self.client.deadline_us
        self.client.send(host or self.leader, ReadStream(len(self.history), 1, self.context, "a", *wanted))

    def wait(self, turns=8):
        """Let milliseconds pass, and return the codes of their replies. `chunks` collects what reads return."""
        codes = []
        for _ in range(turns):
            self.cluster.turns(1)
            for _, message, frames in self.client.received:
                if type(message) is AppendsDone:
                    codes += [answer[1] for answer in message.answers]
                elif type(message) is StreamIs:
                    codes.append(Code.OK)
                    self.chunks.append(bytes(frames[0]))
                elif type(message) is Failed:
                    codes.append(message.code)
            self.history.append(take_replies(self.client))
        return codes

    def commands(self, count):
        """Read and append in alternate milliseconds, and return the codes of the replies."""
        codes = []
        for send in [self.read, self.append] * count:
            send()
            codes += self.wait(1)
        return codes + self.wait()


def read_behind_an_unapplied_entry(writer, _):
    writer.append(**erasure(bytes(range(16))))  # It commits just before the round, and no short form applies it.
    writer.read()
    assert writer.wait() == [Code.OK] * 2
    assert b"secret" not in writer.chunks[-1]


def read_without_its_round(writer, _):
    writer.read()
    writer.leader.turn()
    writer.read()  # It arrives just before the reply to the first one's round.
    for host in writer.followers:
        host.turn()
        host.paused = True
    assert writer.wait() == [Code.OK]
    for host in writer.followers:
        host.paused = False
    assert writer.wait() == [Code.OK]


def late_read_behind_an_unapplied_entry(writer, _):
    writer.append(**erasure(bytes(range(16))))
    # It needs a round, and its deadline only says when to try another replica if this one lags.
    writer.read(writer.leader, writer.sequence, deadline_us=writer.leader.state.now_us + 1000)
    assert writer.wait() == [Code.OK] * 2


def more_reads_than_fit_into_a_turn(writer, patch):
    patch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", len(writer.chunks[-1]) * 2)
    for _ in range(8):
        writer.read()
    assert [len(codes) for _ in range(8) if (codes := writer.wait(1))] == [2] * 4


def long_tail(writer, patch):
    for module in (appender, steady):
        patch.setattr(module, "TAIL_BYTES_MAX", 500)
    for host in writer.followers:
        host.paused = True
    assert set(writer.commands(8)) == {Code.OVERLOADED, Code.EPOCH}
    for host in writer.followers:
        host.paused = False
    assert set(writer.wait()) == {Code.OK}
    writer.append()
    assert writer.wait() == [Code.EPOCH]


def large_draft(writer, patch):
    for module in (appender, steady):
        patch.setattr(module, "TAIL_BYTES_MAX", 500)
    for _ in range(20):
        writer.append()
    assert set(writer.wait()) == {Code.OK, Code.OVERLOADED, Code.EPOCH}


def many_conflicts(writer, patch):
    patch.setattr(appender, "CONFLICTS_MAX", 1)
    for version in (99, 99, ANY_VERSION):
        writer.append(expected=[version])
    assert writer.wait() == [Code.OVERLOADED, Code.WRONG_VERSION, Code.WRONG_VERSION]


def copies_of_a_refused_append(writer, _):
    writer.append(expected=[99])
    refused = writer.sequence
    writer.append(refused)
    assert writer.wait() == [Code.WRONG_VERSION] * 2
    writer.append(refused, low=refused + 1)
    assert writer.wait() == [Code.SETTLED]


def append_without_a_majority(writer, _):
    for _ in range(2):  # Only the first reaches a follower.
        writer.append()
        writer.leader.turn()
    for host in writer.followers:
        del host.receive_queue[1:]
    assert writer.wait() == [Code.OK]
    assert writer.wait(300) == [Code.OK]


def congested_client(writer, _):
    writer.leader.core.set_congested({writer.client.route(writer.leader)})
    assert writer.commands(1) == [Code.OK]
    writer.leader.core.set_congested(set())
    assert writer.wait() == [Code.OK]


def revoked_permissions(writer, _):
    writer.leader.core.set_congested({writer.client.route(writer.leader)})
    writer.read()
    writer.keyed.operate("user revoke", name="writer", grants=GRANTS)
    writer.connect()
    writer.leader.core.set_congested(set())
    assert writer.commands(1) == [Code.ACCESS_DENIED] * 2


def session_of_another_user(writer, _):
    owner, writer.client = writer.client, writer.keyed.user("other", "append shop")
    writer.client.name, writer.client.sessions = owner.name, owner.sessions  # It claims the owner's ID too.
    writer.connect()
    writer.append()
    assert writer.wait() == [Code.SESSION_UNKNOWN]


def deleted_context(writer, _):
    for connection in writer.leader.core.client_protocol:
        if connection.route == writer.client.route(writer.leader):
            connection.user = None  # As without a key. A user would be refused before any short form.
    admin = writer.keyed.admin
    admin.send(writer.cluster.leader(CONTROL), DeleteContext(0, "shop", writer.context, admin.deadline_us))
    codes = writer.commands(60)
    assert (codes[0], codes[-2:]) == (Code.OK, [Code.CONTEXT_NOT_FOUND] * 2)


def context_deleted_under_a_read(writer, _):
    admin, leader = writer.keyed.admin, writer.leader
    leader.core.set_congested({writer.client.route(leader)})
    writer.read()
    admin.send(writer.cluster.leader(CONTROL), DeleteContext(0, "shop", writer.context, admin.deadline_us))
    writer.cluster.until(lambda: leader.state.map.is_deleted(writer.context))
    leader.core.set_congested(set())
    assert len(writer.wait()) == 1


def context_deleted_in_the_log_before_the_map(writer, _):
    state = writer.leader.state
    state.replicas[1].leader.log_watermark(LowWatermark(writer.context, 0, 0, 0, state.map.index + 1))
    writer.wait()
    writer.append()
    assert writer.wait() == [Code.CONTEXT_NOT_FOUND]


def restarts(writer, _):
    for hosts in (writer.followers, [writer.leader], writer.cluster.hosts):
        writer.append()
        writer.wait(1)
        for host in hosts:
            host.crash()
            host.start()
        writer.connect()
        writer.wait()
        writer.epoch += 1
        for sequence in (writer.sequence - 2, writer.sequence - 1, writer.sequence):
            writer.append(sequence)
        assert writer.wait() + writer.commands(5) == [Code.OK] * 13
        assert writer.chunks[-1].count(b"secret") == writer.sequence - 1


def followers_around_an_erasure(writer, _):
    for fields in ({}, {}, {}, erasure(bytes(range(16)))):
        for host in writer.followers:
            writer.read(host, at_least=writer.sequence + 1)
        assert writer.wait() == []
        writer.append(**fields)
        assert writer.wait(120) == [Code.OK] * 3
        assert [chunk.count(b"secret") for chunk in writer.chunks[-2:]] == [0 if fields else writer.sequence] * 2
    assert all(host.state.replicas[1].index.cache.hits for host in writer.followers)


@pytest.mark.parametrize(
    "script",
    [
        read_behind_an_unapplied_entry,
        read_without_its_round,
        late_read_behind_an_unapplied_entry,
        more_reads_than_fit_into_a_turn,
        long_tail,
        large_draft,
        many_conflicts,
        copies_of_a_refused_append,
        append_without_a_majority,
        congested_client,
        revoked_permissions,
        session_of_another_user,
        deleted_context,
        context_deleted_under_a_read,
        context_deleted_in_the_log_before_the_map,
        restarts,
        followers_around_an_erasure,
    ],
)
def test_a_script_goes_the_same_way_without_the_short_forms(script, monkeypatch):
    def run():
        writer = Writer()
        with monkeypatch.context() as patch:
            script(writer, patch)
        writer.cluster.turns(300)
        return writer.history + logs_and_states(writer.cluster)

    taken = compare(run, monkeypatch)

    assert all(taken[name] for _, name, _ in SHORT_FORMS), taken
