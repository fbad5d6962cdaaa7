"""No turn grows with the store: each rule is counted on a small store, with its limit scaled down."""

from dataclasses import replace
from itertools import count
from operator import sub

import pytest
from node_storage.corruption import flip
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.raft import leadership
from rewind_cluster.raft.log import RaftLog
from rewind_node.core import replicas
from rewind_node.health.status import status
from rewind_node.maintenance import index_writer
from rewind_node.maintenance.throttle import BackgroundThrottle
from rewind_node.partition import repair, replica
from rewind_node.partition.applied import applying
from rewind_node.state import catch_up
from rewind_node.storage.base.layout import STREAMS
from rewind_node.storage.index.merge_scheduler import MERGED_AT_ONCE
from rewind_node.storage.log.stored_terms import StoredTerms

BATCH = 250  # appends, each to a new stream
SLICE_US = 4000


class Filled:
    """Three hosts with one data partition."""

    def __init__(self, cluster, named):
        self.cluster, self._event, self._sequences = cluster, named("a"), count(1)
        self._client = cluster.client()
        self.leader = cluster.await_leader(1)
        self.follower = next(host for host in cluster.hosts if host is not self.leader)

    def append(self, appends):
        for start in range(0, appends, BATCH):
            numbers = [next(self._sequences) for _ in range(min(BATCH, appends - start))]
            batch = [AppendRequest(each, False, (AppendPart(f"s{each}", 0, self._event),)) for each in numbers]
            self._client.send_append(self.leader, 1, batch, low=numbers[0])
            assert self._client.answer(1, numbers[-1])[0] == Code.OK

    def checkpoint(self, host):
        own = host.state.replicas[1]
        self.cluster.until(lambda: own.applied == self.leader.state.replicas[1].raft.log.last_index)
        own.finish_checkpoint()

    def events_of_each_turn(self, host):
        """Let a host catch up, and return how many events it has logged and applied in each of its turns."""
        turn, counts, end = host.turn, [], self.leader.state.replicas[1].index.position(1)

        def positions():
            own = host.state.replicas.get(1)
            log = own.raft.log if own else None
            entries = (log.entry(index) for index in range(log.last_index if log else 0, 0, -1))
            logged = next((each.first_position + each.event_count - 1 for each in entries if each.event_count), 0)
            return logged, own.index.position(1) if own else 0

        def counted(**options):
            before = positions()
            turn(**options)
            counts.append([after - each for each, after in zip(before, positions(), strict=True)])

        host.turn = counted
        self.cluster.until(lambda: positions()[1] == end, turns=60_000)
        del host.turn
        return [logged for logged, _ in counts], [applied for _, applied in counts]


@pytest.fixture
def filled(make_cluster, named):
    return Filled(make_cluster(3, partitions=1).start(), named)


@pytest.fixture
def small_turns(monkeypatch):
    """Let a turn have 1,000 events, and a log's cache even fewer."""
    monkeypatch.setattr(replica, "APPLY_ROWS_MAX", 1000)
    monkeypatch.setattr(replica, "APPLY_SLICE_BYTES", 1)
    monkeypatch.setattr(replica, "APPLY_BYTES_MIN", 1)
    monkeypatch.setattr(catch_up, "DELIVERED_EVENTS_MAX", 1000)
    monkeypatch.setattr(RaftLog.__init__, "__defaults__", (10_000, *RaftLog.__init__.__defaults__[1:]))


@pytest.mark.usefixtures("small_turns")
def test_a_restarted_replica_applies_its_log_in_turns_of_few_events(filled):
    filled.append(6000)
    filled.cluster.turns(500)
    filled.follower.crash()
    filled.follower.start()

    _, applied = filled.events_of_each_turn(filled.follower)

    assert sum(applied) > 5000
    assert max(applied) <= 1000


def test_with_the_real_limits_a_turn_applies_a_single_slice_of_small_events(filled):
    filled.append(8000)
    filled.cluster.turns(500)
    filled.follower.crash()
    filled.follower.start()

    _, applied = filled.events_of_each_turn(filled.follower)

    assert 2000 < max(applied) <= 4000  # A slice has 3,500 of these events.


@pytest.mark.usefixtures("small_turns")
def test_a_follower_applies_all_that_it_logs_in_a_turn_so_that_its_index_keeps_up(filled):
    filled.follower.crash()
    filled.append(6000)
    filled.follower.start()

    logged, applied = filled.events_of_each_turn(filled.follower)

    assert max(logged) > 2000
    assert applied == logged


@pytest.mark.usefixtures("small_turns")
def test_a_quiet_node_copies_in_turns_of_few_events_however_many_have_arrived(filled):
    filled.append(8000)
    host = filled.follower
    host.wipe()
    object.__setattr__(filled.leader.state.options, "catch_up_bytes_max", 1)  # Each slice has one batch.
    host.start()
    queue = filled.cluster.until(lambda: (each := host.state.append_queues.get(1)) is not None and [each], 60_000)[0]
    filled.cluster.until(lambda: host.state.replicas[1].raft.log.last_index)
    host.core.throttle._receive = lambda **_: False
    filled.cluster.until(lambda: len(queue) > 20)
    del host.core.throttle._receive

    logged, applied = filled.events_of_each_turn(host)

    assert BATCH < max(logged) <= 1000 + BATCH
    assert max(applied) <= 1000 + BATCH


def test_a_voter_that_catches_up_from_the_disk_has_few_events_in_flight(small_turns, filled, monkeypatch):  # noqa: ARG001
    monkeypatch.setattr(leadership, "EVENT_WINDOW_BYTES", 4096)  # The window then has 1,024 events.
    filled.follower.crash()
    filled.append(6000)
    options = filled.leader.state.options
    object.__setattr__(options, "append_bytes_max", 1)
    filled.follower.start()
    log = filled.follower.state.replicas[1].raft.log
    before = log.last_index
    filled.cluster.until(lambda: log.last_index > before + 2)
    filled.follower.paused = True
    for _ in range(30):
        filled.append(1)
    filled.follower.paused = False

    logged, _ = filled.events_of_each_turn(filled.follower)

    assert 1024 <= max(logged) <= 1024 + BATCH


@pytest.mark.parametrize(("share", "each_us"), [(10, SLICE_US * 10), (20, 2000)])
def test_a_quiet_node_merges_in_its_spare_time_or_in_a_lowered_share(filled, monkeypatch, share, each_us):
    monkeypatch.setattr(index_writer, "SLICE_ROWS", 1000)
    monkeypatch.setattr(applying, "SLICE_ROWS", 2)  # So the replica's own turns merge nothing.
    monkeypatch.setattr(applying, "MERGE_PACE", 0)
    turn_took, host = BackgroundThrottle.turn_took, filled.leader
    monkeypatch.setattr(BackgroundThrottle, "turn_took", lambda self, _: turn_took(self, SLICE_US * self._sliced))
    host.state.map.settings = replace(host.state.map.settings, copy_share=share)
    tree = host.state.replicas[1].index.streams.segments
    for _ in range(MERGED_AT_ONCE):
        filled.append(2000)
        filled.checkpoint(host)

    def serve_until(condition):
        while not condition():
            filled.append(1)
            end_us = filled.cluster.now_us + 450_000
            filled.cluster.until(lambda end_us=end_us: condition() or filled.cluster.now_us >= end_us)
        return filled.cluster.now_us

    began_us = serve_until(lambda: host.core._index_writer.is_due)
    took_us = serve_until(lambda: len(tree._catalogue.segments[1]) == 1) - began_us

    slice_count = MERGED_AT_ONCE * 2000 / 1000
    assert 0.5 < took_us / (slice_count * each_us) < 1.5


def test_a_checkpoint_without_room_does_not_keep_the_loop_busy(filled, monkeypatch):
    host = filled.leader
    filled.append(500)
    monkeypatch.setattr(host.engine, "has_room", lambda _: False)
    host.state.replicas[1].index.begin_checkpoint()

    filled.cluster.turns(3 * index_writer.DELAY_US // 1000)

    assert host.state.replicas[1].index.checkpointing
    assert not host.core.throttle.active


def test_a_start_after_an_interrupted_repair_deletes_the_former_index_in_slices(filled, monkeypatch):
    monkeypatch.setattr(repair, "DROP_ROWS", 2)
    monkeypatch.setattr(replicas, "LOAD_DROP_ROWS", 4)
    host = filled.follower
    filled.append(3000)
    filled.checkpoint(host)
    host.state.store.drop_indexes(1, 1)
    host.engine.commit()
    host.crash()
    blocks = [host.engine.count(STREAMS)]

    host.start()
    filled.cluster.skips_idle_time = False
    filled.cluster.until(lambda: blocks.append(host.engine.count(STREAMS)) or 1 in host.state.replicas)

    assert blocks[0] > 15
    assert max(map(sub, blocks, blocks[1:])) <= 4
    filled.cluster.until(lambda: host.state.replicas[1].index.position(1) == 3000)
    assert host.state.replicas[1].index.head(1, "s1") == 1


def test_a_repair_shows_its_progress_and_leaves_the_terms_so_that_the_load_does_not_search_the_log(filled, monkeypatch):
    monkeypatch.setattr(repair, "SLICE_BYTES", 1)
    host, cluster = filled.follower, filled.cluster
    for _ in range(10):
        filled.append(1)
    filled.checkpoint(host)
    terms = host.state.replicas[1].raft.log.known_terms()
    flip(host, "log:1", host.state.replicas[1].applied.to_bytes(8))
    host.state.touch(host.state.replicas[1]).quarantine("a reader met damage")
    running = cluster.until(lambda: host.state.repairs.get(1))
    cluster.until(lambda: running.verified_percent >= 50)

    with monkeypatch.context() as paused:
        paused.setattr(repair.Repair, "work", lambda _: None)
        cluster.turns(1200)
        assert (
            f"node {host.name} has verified {running.verified_percent} % of the log of partition 1: "
            "a restart would begin that again"
        ) in status(filled.leader.state)["notes"]
    cluster.until(lambda: running.phase is repair.RepairPhase.DROPPING_INDEXES)
    stored = []
    monkeypatch.setattr(
        host.core.replicas.damaged, "_load_replica", lambda _: stored.append(StoredTerms(host.engine, 1).read())
    )
    cluster.until(lambda: stored)

    assert stored == [(list(terms.starts), terms.digest)]
