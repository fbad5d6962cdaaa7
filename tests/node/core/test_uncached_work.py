"""Background work on data that has left the page cache: it finishes, and its node hardly ever waits for the disk."""

import pytest
from node_cores.eviction import Eviction
from planted.compaction_scripts import CONTEXT, PARTITION, SECRET
from planted.compaction_scripts import lab as make_lab

from rewind_cluster.backups.entries import split_entries
from rewind_cluster.clock import TIMESTAMP_MAX
from rewind_cluster.protocol.client_messages import ReadLog, SetRetention
from rewind_node.admin.lookup_scheduler import LookupScheduler
from rewind_node.admin.lookups import LOOKUP_CODEC, FindMatches
from rewind_node.base.metrics import ACTIVITY_STEPS
from rewind_node.core import retention
from rewind_node.health.status import status
from rewind_node.state.catch_up import Sizes
from rewind_node.storage.base import layout

STREAMS = [f"order-{number:02}" for number in range(40)]
LOG = layout.log_table(PARTITION)
FAULTS_MAX = 6  # The first contact blocks, and so do a few lookups between writes.


@pytest.fixture
def lab(make_cluster, monkeypatch):
    """Return a cluster in which each stream has one event, in an entry and in an index block of its own."""
    monkeypatch.setattr("rewind_node.storage.index.segments.block_ends", lambda names: range(1, len(names) + 1))
    with make_lab(make_cluster) as lab:
        append_to_all(lab, SECRET)
        store_all(lab)
        yield lab


def append_to_all(lab, data=b""):
    for stream in STREAMS:
        lab.append(stream, data)


def store_all(lab):
    """Have the running hosts checkpoint their indexes, and drop the entries that they keep in their own memory."""
    replicas = [lab.replica(host) for host in lab.hosts if host.node]
    lab.cluster.until(lambda: len({replica.applied for replica in replicas}) == 1)
    for replica in replicas:
        with replica.store.engine.cache.blocking():
            replica.finish_checkpoint()
        replica.store.commit()
        replica.raft.log.evict_through(replica.applied)


def assert_fetched(eviction, requests_min=20):
    assert (eviction.faults <= FAULTS_MAX, eviction.requests >= requests_min) == (True, True), (
        f"{eviction.faults} faults, {eviction.requests} requests"
    )


def test_a_follower_catches_up_on_uncached_entries(lab):
    lab.follower.crash()
    append_to_all(lab)
    store_all(lab)
    eviction = Eviction(lab.leader)

    lab.follower.start()
    lab.cluster.until(lambda: lab.replica(lab.follower).applied == lab.replica(lab.leader).applied)

    assert_fetched(eviction)


@pytest.mark.slow
def test_a_restarted_replica_applies_uncached_entries(lab):
    append_to_all(lab)
    lab.cluster.turns(300)
    lab.follower.crash()
    lab.follower.start()
    eviction = Eviction(lab.follower)

    lab.cluster.until(lambda: lab.replica(lab.follower).applied == lab.replica(lab.leader).applied)

    assert_fetched(eviction)


@pytest.mark.slow
def test_a_backup_reads_uncached_entries_many_at_a_time(lab, monkeypatch):
    monkeypatch.setattr("rewind_node.storage.log.store.SAMPLE_BYTES", 1)  # Here a request brings no neighbours.
    last, indexes = lab.replica(lab.follower).applied, [0]
    lab.client.hello(lab.follower)
    eviction = Eviction(lab.follower)

    while indexes[-1] < last:
        _, frames = lab.client.ask(lab.follower, ReadLog, PARTITION, indexes[-1] + 1, last, lab.client.deadline_us)
        indexes += [entry.index for entry in split_entries(frames[0])]

    assert indexes == list(range(last + 1))
    assert lab.follower.engine.cache.wait_count < len(STREAMS) // 4
    assert_fetched(eviction)


@pytest.mark.slow
def test_a_checkpoint_looks_up_uncached_streams(lab):
    eviction, replica = Eviction(lab.follower, layout.STREAMS), lab.replica(lab.follower)

    append_to_all(lab)
    lab.cluster.until(lambda: replica.checkpointed == lab.replica(lab.leader).applied)

    assert_fetched(eviction)


@pytest.mark.slow
def test_applying_pauses_while_a_checkpoint_that_waits_for_the_disk_is_far_behind(lab, monkeypatch):
    replica = lab.replica(lab.follower)
    replica.index._rows_due = 5
    eviction = Eviction(lab.follower, layout.STREAMS)
    eviction.faults = 1  # This opens the gate.
    with monkeypatch.context() as hanging:
        hanging.setattr(eviction, "request", lambda _: None)
        append_to_all(lab)
        lab.cluster.until(lambda: replica.index.streams.has_waited)
        append_to_all(lab)
        lab.cluster.until(lambda: replica.raft.commit == lab.replica(lab.leader).applied)
        lab.cluster.turns(200)

        assert (replica.index.streams.row_count, replica.applied < replica.raft.commit) == (10, True)

    lab.cluster.until(lambda: replica.applied == lab.replica(lab.leader).applied)
    assert lab.version(lab.follower, STREAMS[-1]) == 3


@pytest.mark.slow
def test_uncached_segments_are_merged_and_deleted(lab):
    segments = lab.replica(lab.follower).index.streams.segments
    for number in range(7):
        for stream in STREAMS:
            last = lab.send(f"{stream}-{number}", b"")
        lab.client.answer(PARTITION, last)
        store_all(lab)
    eviction = Eviction(lab.follower, layout.STREAMS)

    lab.cluster.until(lambda: not segments.merges.has_work)

    assert lab.follower.engine.count(layout.STREAMS) == 8 * len(STREAMS)
    assert_fetched(eviction, 7 * len(STREAMS))


@pytest.mark.slow
def test_uncached_entries_are_compacted(lab):
    for stream in STREAMS[1:]:
        lab.delete(stream)
    lab.await_compaction(*lab.hosts)
    for number in range(len(STREAMS)):
        lab.append(STREAMS[0], SECRET)
        lab.append(f"kept-{number}", b"")
    store_all(lab)
    eviction = Eviction(lab.follower, LOG, layout.STREAMS)

    lab.delete(STREAMS[0])
    lab.cluster.until(lambda: lab.replica(lab.follower).compacted > lab.replica(lab.leader).checkpointed - 1)

    assert_fetched(eviction)
    assert not lab.has_secret(lab.follower)


@pytest.mark.slow
def test_a_follower_applies_deletions_of_uncached_streams(lab):
    for stream in STREAMS:
        lab.delete(stream)
    append_to_all(lab)
    lab.await_compaction(*lab.hosts)
    store_all(lab)
    eviction = Eviction(lab.follower, layout.DELETIONS)

    for stream in STREAMS:
        lab.delete(stream)
    lab.cluster.until(lambda: lab.replica(lab.follower).applied == lab.replica(lab.leader).applied)

    assert_fetched(eviction)


@pytest.mark.slow
def test_a_snapshot_has_the_owners_of_sessions_whose_entries_are_uncached(lab):
    for stream in STREAMS:
        lab.cluster.client(stream).session(PARTITION)
    store_all(lab)
    for host in lab.hosts:
        for session in dict(lab.replica(host).index.sessions.items()).values():
            session.owner = None  # as after a restart
    evictions = [Eviction(host, LOG) for host in (lab.leader, lab.follower)]

    lab.delete(STREAMS[0])
    lab.cluster.until(lambda: lab.replica(lab.follower).index.snapshots.row.verified)

    for eviction in evictions:
        assert_fetched(eviction)


@pytest.mark.slow
def test_retention_searches_uncached_entries(lab, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 1_000_000)
    lab.cluster.turns(8000)
    append_to_all(lab)
    store_all(lab)
    eviction, deletions = Eviction(lab.leader, LOG), lab.replica(lab.leader).index.deletions
    eviction.faults = 1  # This opens the gate.

    lab.client.hello(controller := lab.cluster.leader(0))
    lab.client.ask(controller, SetRetention, name="default", max_age_us=6_000_000, max_events=0)
    lab.cluster.until(lambda: deletions.watermark(CONTEXT).position)

    assert (deletions.watermark(CONTEXT).position, eviction.faults) == (len(STREAMS), 1)
    assert eviction.requests > 3


@pytest.mark.slow
def test_the_scrub_finds_an_uncached_corrupt_entry_and_it_is_repaired_from_an_uncached_log(lab):
    host, key = lab.follower, layout.U64.pack(len(STREAMS))
    intact = host.engine.get(LOG, key)
    host.engine.put(LOG, [(key, intact[:-1] + bytes([intact[-1] ^ 1]))])
    host.engine.commit()
    eviction, leaders = Eviction(host, LOG, layout.STREAMS), Eviction(lab.leader, LOG)
    leaders.faults = 1  # This opens the gate.

    host.core.scrub.due_us = 0
    lab.cluster.until(lambda: host.state.repairs, 1000)
    lab.cluster.until(lambda: not host.state.repairs)

    assert (host.engine.get(LOG, key), leaders.faults) == (intact, 1)
    assert_fetched(eviction, 3 * len(STREAMS) // 2)


class RecordedEviction(Eviction):
    """An eviction that also knows the pages of the following rows, and records the requests."""

    def __init__(self, host, *tables):
        super().__init__(host, *tables)
        self.extents = []

    def missing_ahead(self, table, key, count):
        keys = [each for each in self._keys.get(table, ()) if each >= key][:count]
        return [page for each in keys for page in self.missing(table, each)[1]]

    def request(self, pages):
        self.extents.append(pages)
        super().request(pages)


@pytest.mark.slow
def test_the_scrub_fetches_only_its_own_pages_in_few_waits_and_resumes_no_other_work(lab, monkeypatch):
    host, resumptions = lab.follower, []
    lab.cluster.turns(200)  # The estimates of the logs' sizes are made meanwhile.
    eviction, waits_before = RecordedEviction(host, LOG), host.engine.cache.wait_count
    monkeypatch.setattr(host.core, "_resume", lambda: resumptions.append(lab.cluster.now_us))

    host.core.scrub.due_us = 0
    lab.cluster.until(lambda: host.core.scrub.progress.ended_wall_us, 1000)

    assert_fetched(eviction, len(STREAMS) - FAULTS_MAX)
    assert {len(extent) for extent in eviction.extents} == {1}
    assert host.engine.cache.wait_count - waits_before < len(STREAMS) // 10
    assert resumptions == []


@pytest.mark.slow
def test_an_uncached_replica_is_deleted(lab):
    host = lab.follower
    eviction = Eviction(host, LOG, layout.STREAMS)

    host.core.replica_deletion._schedule(PARTITION, 0)
    lab.cluster.until(lambda: not host.core.replica_deletion.is_due)

    assert host.engine.count(LOG) == host.engine.count(layout.STREAMS) == 0
    assert_fetched(eviction)


@pytest.mark.slow
def test_the_size_of_an_uncached_log_is_estimated(lab):
    host, replica = lab.follower, lab.replica(lab.follower)
    replica.logged_bytes = 0  # as after a restart
    expected, host.state.sizes = Sizes().of(replica), Sizes()
    eviction = Eviction(host)

    first = host.state.sizes.of(replica)
    lab.cluster.turns(100)

    assert first != host.state.sizes.of(replica) == expected
    assert_fetched(eviction)


class Channel:
    def __init__(self, lookup):
        self.asked, self.answers = [LOOKUP_CODEC.encode(lookup)], []
        self.send = self.answers.append

    def receive(self):
        asked, self.asked = self.asked, []
        return asked


@pytest.mark.slow
def test_the_dashboard_looks_up_uncached_events(lab):
    host = lab.leader

    def look_up():
        channel = Channel(FindMatches(1, "default", PARTITION, None, len(STREAMS), TIMESTAMP_MAX, "", ""))
        scheduler = LookupScheduler(host.state, channel, lambda: lab.cluster.now_us)
        lab.cluster.until(lambda: scheduler.work() or channel.answers)
        return LOOKUP_CODEC.decode(channel.answers[0]).result[0]

    eviction = Eviction(host, LOG)
    events = look_up()

    assert events == look_up()[: len(events)] != []
    assert_fetched(eviction, 1)


@pytest.mark.slow
def test_every_node_s_status_notes_a_node_that_waits_much_for_its_disk_until_that_ends(lab, monkeypatch):
    monkeypatch.setattr("rewind_node.base.metrics.ACTIVITY_STEP_US", 1_000_000)
    lab.follower.engine.cache.waited_s += 35
    lab.cluster.turns(1100)
    during = status(lab.leader.state)
    for _ in range(ACTIVITY_STEPS + 1):
        lab.cluster.turns(1100)

    assert [note.partition(",")[0] for note in during["notes"] if "disk" in note] == [
        f"node {lab.follower.name} waits much for its disk"
    ]
    assert not [note for note in status(lab.leader.state)["notes"] if "disk" in note]
    assert lab.follower.state.metrics.snapshot()["counters"]["rewind_disk_wait_seconds_total"] == 35


def test_a_leader_that_pauses_applying_for_its_checkpoint_writes_a_slice_in_each_turn(lab, monkeypatch):
    monkeypatch.setattr("rewind_node.partition.applied.applying.SLICE_ROWS", 1)
    replica = lab.replica(lab.leader)
    index = replica.index
    sent = [lab.send(f"{stream}-{number}", b"") for number in range(5) for stream in STREAMS]
    lab.client.answer(replica.partition, sent[-1])
    lab.cluster.turns(3)
    index.begin_checkpoint()
    index.streams.has_waited, index.streams.added, index._rows_due = True, 0, 5
    for stream in STREAMS[:10]:
        lab.send(stream, b"")
    lab.cluster.until(lambda: index.streams.row_count >= 10)
    lab.send("one more", b"")
    lab.cluster.until(lambda: replica.is_apply_blocked)

    lab.cluster.turns(20)

    assert not replica.is_apply_blocked
