"""`gone_before` on simulated nodes whose disks keep deleted bytes until they are defragmented.

Each script checks after every step that no disk has a word whose deletion counts as gone.
"""

import pytest
from histories.remembering_engine import RememberingEngine
from node_storage.corruption import flip
from planted.gone import PLANTS
from planted.plant import planted
from raw_protocol.appends import AppendPart, AppendRequest, run_of

from rewind_cluster import feature_levels
from rewind_cluster.batches import pack_runs
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.control_records import ContextDeletion, PlacementChange, SettingChange
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import ANY_VERSION, AppendBatch, Code
from rewind_cluster.protocol.ranges import DELETIONS, Cut
from rewind_node.health.status import status
from rewind_node.maintenance import defragmenter
from rewind_node.maintenance.deletion_progress import DeletionProgress, pending_since
from rewind_node.partition import data_leader
from rewind_node.partition.applied import snapshots
from rewind_node.partition.applied.pending_deletions import CONTEXTS_MAX, Gone, PendingDeletions
from rewind_node.partition.data_leader import DataLeader
from rewind_node.partition.repair import Repair
from rewind_node.placement import replica_lifecycle
from rewind_node.storage.base import layout
from rewind_node.storage.base.errors import DefragmentationError
from rewind_node.storage.log import dropping

KEPT = "deleted data is on a disk after gone_before"
STEP_MS = 50


class Script:
    """A cluster with one partition, on the first three of its hosts."""

    def __init__(self, cluster, named, monkeypatch):
        self.cluster, self.hosts, self.monkeypatch, self._named = cluster, cluster.hosts, monkeypatch, named
        self.deleted = {}  # the timestamp at which each word was deleted
        self._gone_before = 0
        for host in self.hosts:
            host.engine = RememberingEngine()
        cluster.start()
        cluster.until(lambda: all(host.state.map.level >= feature_levels.DELETION for host in self.hosts))
        cluster.turns(2000)  # The first leaders may still hand over.
        self.change(SettingChange("defrag-every", "1s"))
        self.move(*self.hosts[:3])
        self.client = cluster.client()

    def change(self, change):
        answers = []
        self.cluster.await_leader(CONTROL).state.control.change(lambda: [change], lambda *each: answers.append(each))
        assert self.cluster.until(lambda: answers) == [(Code.OK, "")]

    def move(self, *hosts):
        self.change(PlacementChange(1, tuple(host.node_id for host in hosts), pinned=True))
        self.until(lambda: not self.cluster.await_leader(CONTROL).state.map.moving)
        self.run(500)

    def write(self, word):
        self.client = self.cluster.client(f"writer-{self.cluster.now_us}")
        assert self.client.append(f"stream-{word[-1]}", self._named(word))[0] == Code.OK

    def erase(self, word):
        client = self.cluster.client(f"eraser-{self.cluster.now_us}")
        tombstone = pack_events(Events(bytes(range(16)), [Tombstone.ERASED.value], [b'{"versions":"all"}'], None))
        run = run_of(AppendRequest(1, False, [AppendPart(f"stream-{word[-1]}", ANY_VERSION, tombstone)]))
        run.deletion = DeletionRequest(Tombstone.ERASED)
        batch = AppendBatch(1, 1, client.session(1), 1, 1, client.deadline_us, 0)
        client.send(self.cluster.await_leader(1), batch, *pack_runs([run]))
        self.deleted[word] = client.answer(1, 1)[1][0][2]
        self.cluster.turns(5)

    def holders(self, word):
        return [host.name for host in self.hosts if word.encode() in host.engine.all_bytes()]

    def pending_since(self):
        """Return the leader's answer, after checking it."""
        state = self.cluster.await_leader(1).state
        since = pending_since(state, state.replicas[1])
        for word, timestamp in self.deleted.items():
            assert 0 < since <= timestamp or not self.holders(word), KEPT
        assert not since or since >= self._gone_before
        self._gone_before = since or state.clock.latest
        return since

    def until(self, condition, limit_ms=30_000):
        for _ in range(limit_ms // STEP_MS):
            self.pending_since()
            if condition():
                return
            self.cluster.turns(STEP_MS)
        raise TimeoutError(self.waiting())

    def run(self, duration_ms):
        end_us = self.cluster.now_us + duration_ms * 1000
        self.until(lambda: self.cluster.now_us >= end_us, 2 * duration_ms)

    def until_gone(self):
        self.until(lambda: not self.pending_since())

    def waiting(self):
        rows = status(self.cluster.await_leader(1).state)["deletions"]["waiting"]
        return [(row["stage"], row["nodes"]) for row in rows]

    def assert_stays(self, stage, nodes):
        self.until(lambda: self.waiting() == [(stage, nodes)])
        self.run(9000)
        assert self.waiting() == [(stage, nodes)]


@pytest.fixture
def script(make_cluster, named, monkeypatch):
    monkeypatch.setattr(data_leader, "SNAPSHOT_INTERVAL_US", 500_000)
    monkeypatch.setattr(replica_lifecycle, "GRACE_US", 2_000_000)
    cluster = make_cluster(4, partitions=1)
    return Script(cluster, named, monkeypatch)


def all_nodes_are_up(script):
    script.write("secret-a")
    script.write("public-b")
    script.run(200)
    script.erase("secret-a")
    assert script.holders("secret-a") == ["n1", "n2", "n3"]

    script.until_gone()

    assert script.holders("public-b") == ["n1", "n2", "n3"]
    assert [host.engine.defragmentations for host in script.hosts] == [1, 1, 1, 0]


def a_member_is_down(script):
    for host in script.hosts:  # The time of waiting must grow although a clock was once a day ahead.
        host.state.clock.observe((host.state.wall_us + 86_400 * 10**6) << 12)
    script.write("secret-a")
    script.run(200)
    script.hosts[2].crash()
    script.erase("secret-a")

    script.assert_stays("down", ["n3"])
    assert not any("deleted data" in line for line in status(script.hosts[3].state)["attention"])
    assert script.hosts[3].state.metrics.deletion_waiting >= 8
    assert status(script.hosts[3].state)["deletions"]["waiting"][0]["age_s"] >= 8
    script.hosts[2].start()

    script.until_gone()


def a_former_member_has_no_room(script):
    first, second, third, fourth = script.hosts
    script.write("secret-a")
    third.engine.has_room_to_defragment = False
    script.move(first, second, fourth)
    script.erase("secret-a")

    script.assert_stays("no-space", ["n3"])
    assert "no room to remove deleted data on n3: enlarge the volume, or see" in str(status(first.state)["notes"])
    assert not any("deleted data" in line for line in status(first.state)["attention"])
    third.engine.has_room_to_defragment = True

    script.until_gone()


def a_node_gets_a_replica_after_its_last_report(script):
    first, second, third, fourth = script.hosts
    script.write("secret-a")
    with script.monkeypatch.context() as patch:
        with script.monkeypatch.context() as snapshots:
            snapshots.setattr(DataLeader, "request_snapshot", lambda _: False)
            script.erase("secret-a")
            script.until(lambda: fourth.state.deletions.files)
            work = DeletionProgress.work
            patch.setattr(
                DeletionProgress, "work", lambda self, **flags: self._state is fourth.state or work(self, **flags)
            )
            script.move(first, second, fourth)
            script.move(first, second, third)

        script.assert_stays("move", ["n4"])

    script.until_gone()


def a_deletion_follows_the_snapshot(script):
    script.change(SettingChange("defrag-every", "12s"))
    script.monkeypatch.setattr(defragmenter, "DELAY_US", 1_000_000)
    script.cluster.turns(12_000)  # The simulated wall clock starts at 0, which counts as the last defragmentation.
    script.write("secret-a")
    script.write("secret-b")
    script.erase("secret-a")
    script.until(lambda: all(host.engine.defragmentations for host in script.hosts[:3]))
    script.erase("secret-b")

    script.until(lambda: not script.holders("secret-a") and script.pending_since() > script.deleted["secret-a"])
    script.hosts[2].crash()
    script.hosts[2].start()
    script.run(7000)
    assert [host.engine.defragmentations for host in script.hosts] == [1, 1, 1, 0]

    script.until_gone()


def a_context_is_deleted(script):
    script.write("secret-a")
    with script.monkeypatch.context() as patch:
        patch.setattr(DataLeader, "end_deleted_contexts", lambda *_: False)
        script.change(ContextDeletion(1))
        state = script.cluster.await_leader(1).state
        script.deleted["secret-a"] = script.cluster.until(lambda: state.map.deleted_at)[1]
        assert script.pending_since() == script.deleted["secret-a"]

    script.until_gone()


def a_member_is_corrupt(script):
    """Corrupt an entry that compaction must rewrite, and delay the repair."""
    host = script.hosts[2]
    script.write("secret-a")
    script.write("public-b")
    script.run(200)
    table = layout.log_table(1)
    (key,) = (key for key, value in host.engine.scan(table, b"", layout.NUMBERS_END) if b"secret-a" in value)
    flip(host, table, key)
    with script.monkeypatch.context() as patch:
        patch.setattr(Repair, "received", lambda *_, **__: None)
        script.erase("secret-a")
        script.until(lambda: host.state.repairs)

        script.assert_stays("compaction", ["n3"])

    script.until_gone()
    assert script.holders("public-b") == ["n1", "n2", "n3"]


def a_member_is_recreated(script):
    """Make a replica lose its vote after it has compacted, while its node's file still has the word."""
    host = script.hosts[2]
    script.write("secret-a")
    script.write("public-b")
    script.run(200)
    host.engine.has_room_to_defragment = False
    script.erase("secret-a")
    script.until(lambda: host.state.replicas[1].compacted)
    lost = host.state.replicas[1].raft.replica
    host.state.store.engine.delete(layout.RAFT, [layout.U16.pack(1)])
    host.state.store.commit()
    host.crash()
    host.start()
    script.until(lambda: 1 in host.state.replicas and host.state.replicas[1].raft.replica > lost, 60_000)

    script.assert_stays("no-space", ["n3"])
    assert script.holders("secret-a") == ["n3"]
    host.engine.has_room_to_defragment = True

    script.until_gone()
    assert {"n1", "n2", "n3"} <= set(script.holders("public-b"))


FINDERS = {
    "gone by a majority": a_member_is_down,
    "gone without non-members": a_former_member_has_no_room,
    "gone under an older placement": a_node_gets_a_replica_after_its_last_report,
    "gone by compaction": all_nodes_are_up,
    "gone by dropping": a_former_member_has_no_room,
    "gone with later deletions": a_deletion_follows_the_snapshot,
    "gone before the final watermark": a_context_is_deleted,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [*dict.fromkeys(FINDERS.values()), a_member_is_corrupt, a_member_is_recreated],
    ids=lambda steps: steps.__name__,
)
def test_gone_before_passes_a_deletion_and_only_when_no_disk_has_the_data(script, steps):
    steps(script)

    assert [script.holders(word) for word in script.deleted] == [[]] * len(script.deleted)


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.name)
def test_a_planted_bug_of_gone_before_is_found(script, plant):
    with planted(plant), pytest.raises(AssertionError, match=KEPT):
        FINDERS[plant.name](script)


def test_a_new_replica_learns_from_the_snapshot_which_deletions_are_gone(script):
    first, second, _, fourth = script.hosts
    script.write("secret-a")
    script.write("secret-b")
    script.erase("secret-a")
    script.until_gone()
    script.change(SettingChange("defrag-every", "never"))
    script.erase("secret-b")
    script.until(lambda: script.waiting() == [("defrag", ["n1", "n2", "n3"])])

    script.move(first, second, fourth)

    assert fourth.state.replicas[1].index.snapshots.horizon
    assert pending_since(fourth.state, fourth.state.replicas[1]) == script.deleted["secret-b"]


def test_a_cut_has_the_oldest_deletion_that_is_not_gone_and_the_index_of_the_map(script):
    script.write("secret-a")
    script.erase("secret-a")
    leader, client = script.cluster.await_leader(1), script.client

    (waiting,) = client.ask(leader, Cut, context=DELETIONS, partitions=[1], clock=0)[0].rows
    script.until_gone()
    (gone,) = client.ask(leader, Cut, context=DELETIONS, partitions=[1], clock=0)[0].rows

    assert (waiting.position, waiting.waiting.since) == (leader.state.map.index, script.deleted["secret-a"])
    assert gone.waiting is None


def test_an_ancestors_gone_does_not_count_until_the_cluster_has_logged_its_own():
    pending = PendingDeletions().after_deletion(5, 500).after_gone(Gone(7, 700, "old"))

    assert (pending.pending_since("old"), pending.pending_since("new")) == (0, 500)
    assert pending.after_deletion(9, 900).pending_since("new") == 500
    assert pending.after_gone(Gone(7, 700, "new")).pending_since("new") == 0


def test_a_context_holds_gone_before_at_its_deletion_until_its_final_watermark_is_gone():
    pending = PendingDeletions().after_deletion(2, 200).after_gone(Gone(3, 300, "id")).after_deletion(5, 500)
    for number in range(2 * CONTEXTS_MAX):
        pending = pending.after_deletion(10 + number, 1000 + number, context_deleted_at=600 + number)

    assert len(pending.contexts) == CONTEXTS_MAX
    assert pending.after_gone(Gone(8, 800, "id")).pending_since("id") == 600
    assert pending.after_gone(Gone(200, 1190, "id")).pending_since("id") == 600 + CONTEXTS_MAX - 1
    assert pending.after_gone(Gone(999, 9990, "id")).pending_since("id") == 0


def test_a_logged_refusal_does_not_keep_the_id_of_an_erased_event(script):
    event_id = b"an-id-of-16bytes"
    stored, other = (pack_events(Events(event_id, ["T"], [data], None)) for data in (b"secret-a", b"other"))
    assert script.client.append("stream-a", stored, 0)[0] == Code.OK
    assert script.client.append("stream-a", other, 0, is_open=True)[0] == Code.WRONG_VERSION
    script.erase("secret-a")

    script.until_gone()

    assert script.holders(event_id.decode()) == script.holders(event_id.hex()) == []


def test_a_node_whose_defragmentations_keep_failing_is_named_with_the_cause(script):
    def fail(_omitted):
        raise DefragmentationError("a page is damaged")

    script.hosts[2].engine.defragment = fail
    script.write("secret-a")
    script.erase("secret-a")

    script.until(lambda: script.waiting() == [("failed", ["n3"])])
    script.until(lambda: any("a page is damaged" in line for line in status(script.hosts[0].state)["attention"]))
    del script.hosts[2].engine.defragment
    script.until_gone()
    script.until(lambda: not script.hosts[2].state.warnings.get("database"))


def test_a_replica_behind_a_corrupt_page_is_left_out_of_one_defragmentation_and_can_return(script):
    first, second, third, fourth = script.hosts
    delete_rows = dropping._delete_rows

    def fail_in_old_file(engine, table, *arguments):
        if table == layout.log_table(1) and not engine.defragmentations:
            raise DamagedError("a page is damaged")
        return delete_rows(engine, table, *arguments)

    script.monkeypatch.setattr(dropping, "_delete_rows", fail_in_old_file)
    script.write("secret-a")
    script.move(first, second, fourth)
    script.until(lambda: "n3" not in script.holders("secret-a"))
    script.erase("secret-a")

    script.until_gone()
    assert third.engine.defragmentations == 1
    script.move(first, second, third)


def test_replicas_verify_a_snapshot_of_their_own_state_without_decoding_it(script, monkeypatch):
    monkeypatch.setattr(snapshots, "decode_snapshot", lambda *_: pytest.fail("a snapshot was decoded"))

    all_nodes_are_up(script)


def skip_to(script, day):
    """Set all wall clocks to a day, and give the nodes time for what is due."""
    for host in script.hosts:
        host.wall_ahead_us = int((100 + day) * 86_400_000_000)  # No node defragments in the first week of 1970.
    script.run(15_000)


def delete_on(script, day, word):
    skip_to(script, day)
    script.write(word)
    script.erase(word)
    script.run(15_000)


@pytest.fixture
def shifted_weeks(script, monkeypatch):
    """Leave a deletion of day 1 pending. n4 has got a replica and defragmented on day 4, and the others on day 0."""
    monkeypatch.setattr(defragmenter, "DELAY_US", 1_000_000)
    script.change(SettingChange("defrag-every", "7d"))
    delete_on(script, 0, "secret-a")
    script.until_gone()
    delete_on(script, 1, "secret-b")
    skip_to(script, 4)
    script.move(*script.hosts[:2], script.hosts[3])
    script.until(lambda: script.hosts[3].engine.defragmentations)
    return script


def test_gone_before_is_at_most_a_week_old_although_the_weeks_of_the_nodes_differ(shifted_weeks):
    script = shifted_weeks
    delete_on(script, 5, "secret-c")
    skip_to(script, 7.9)
    assert script.waiting() == [("defrag", ["n4"])]

    skip_to(script, 8.1)

    script.until_gone()
    assert [host.engine.defragmentations for host in script.hosts] == [2, 2, 2, 2]


def test_a_replica_that_leaves_a_node_after_its_defragmentation_does_not_prolong_the_week(shifted_weeks):
    script = shifted_weeks
    script.move(*script.hosts[:3])

    skip_to(script, 8.1)

    script.until_gone()


def test_no_node_defragments_early_for_a_deletion_that_waits_for_a_node_that_is_down(shifted_weeks):
    script = shifted_weeks
    script.hosts[2].crash()

    delete_on(script, 9, "secret-c")

    assert script.waiting() == [("down", ["n3"])]
    assert script.hosts[3].engine.defragmentations == 1


@pytest.mark.parametrize("trouble", ["none", "down", "restart"])
def test_turning_compression_on_makes_one_defragmentation_due(script, monkeypatch, trouble):
    monkeypatch.setattr(defragmenter, "DELAY_US", 3_000_000)
    third = script.hosts[2]
    script.change(SettingChange("defrag-every", "7d"))
    script.write("public-b")

    if trouble == "down":
        third.crash()
    script.change(SettingChange("compression", "zstd"))
    script.run(2000)
    if trouble == "restart":
        third.crash()
    if trouble != "none":
        third.start()

    script.until(lambda: all(host.engine.defragmentations for host in script.hosts[:3]))
    third.crash()
    third.start()
    script.move(*script.hosts[1:])  # The new replica is written compressed.
    script.run(6000)
    assert [host.engine.defragmentations for host in script.hosts] == [1, 1, 1, 0]


def test_defrag_every_never_also_holds_for_compression(script, monkeypatch):
    monkeypatch.setattr(defragmenter, "DELAY_US", 1_000_000)
    script.change(SettingChange("defrag-every", "never"))
    script.change(SettingChange("compression", "zstd"))

    script.run(4000)

    assert [host.engine.defragmentations for host in script.hosts] == [0, 0, 0, 0]
