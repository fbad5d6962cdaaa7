"""The phases of the defragmenter, on a node that is a stub. `test_gone_before` has its runs on whole nodes."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rewind_cluster.deletion.progress import FilesReport
from rewind_node.maintenance.defragmenter import DELAY_US, RETRY_US, Defragmenter, Phase
from rewind_node.storage.base.errors import DefragmentationError, NoRoomError

WEEK_US = 7 * 86_400_000_000


class Node:
    """Its files hold deleted data, and it has never defragmented."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(Defragmenter, "_partitions_with_rows", lambda _: ())
        monkeypatch.setattr("rewind_node.maintenance.defragmenter.remaining_ranges", lambda *_: [])
        monkeypatch.setattr("rewind_node.maintenance.defragmenter.highest_id", lambda *_: 1)
        self.engine = Mock(tables=list, defragmentation_room=lambda: 0)
        self.state = Mock(now_us=0, wall_us=WEEK_US, cluster_id="c", replicas={}, repairs={}, defragmentations=0)
        self.state.map.settings.defrag_every_us = WEEK_US
        self.state.store = Mock(engine=self.engine, node_value=lambda _: None)
        self.undeletable = set()
        self.defragmenter = Defragmenter(self.state, SimpleNamespace(undeletable=self.undeletable, finish=Mock()))

    def poll(self, after_us=0, *, has_cause=True):
        self.state.now_us += after_us
        files = [FilesReport(1, 0, replica=1, compacted=5)] if has_cause else []
        self.defragmenter.poll(files, [], is_compacting=False)
        return self.defragmenter._run.phase

    def finish(self, error=None):
        self.engine.defragment.return_value.work.side_effect = error
        assert self.defragmenter.work(wait=False)
        return self.defragmenter._run.phase


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


@pytest.fixture
def running(node):
    node.poll()
    assert node.poll(DELAY_US) is Phase.RUNNING
    return node


def test_a_run_begins_once_its_cause_has_lasted_for_the_delay(node):
    assert [node.poll(), node.poll(DELAY_US - 1, has_cause=False)] == [Phase.DUE, Phase.IDLE]
    assert [node.poll(), node.poll(DELAY_US - 1), node.poll(1)] == [Phase.DUE, Phase.DUE, Phase.RUNNING]
    assert [node.poll(has_cause=False), node.finish()] == [Phase.RUNNING, Phase.IDLE]


def test_a_failure_is_reported_from_the_second_until_a_run_succeeds(running):
    assert (running.finish(DefragmentationError("first")), running.defragmenter.failure) == (Phase.FAILED, "")
    assert [running.poll(RETRY_US - 1), running.poll(1)] == [Phase.FAILED, Phase.RUNNING]

    running.finish(DefragmentationError("second"))

    assert (running.poll(RETRY_US), running.defragmenter.failure) == (Phase.RUNNING, "second")
    assert (running.finish(), running.defragmenter.failure) == (Phase.IDLE, "")


def test_only_the_pause_after_a_failure_outlasts_its_cause(node):
    node.engine.defragment.side_effect = [NoRoomError("full"), Mock()]
    node.poll()
    assert (node.poll(DELAY_US), node.defragmenter.lacks_room) == (Phase.FAILED, True)

    assert (node.poll(has_cause=False), node.defragmenter.lacks_room) == (Phase.IDLE, False)
    assert [node.poll(), node.poll(RETRY_US - 1), node.poll(1)] == [Phase.DUE, Phase.DUE, Phase.RUNNING]


def test_a_further_undeletable_replica_ends_the_pause_once(running):
    running.finish(DefragmentationError("corrupt"))

    running.undeletable.add(2)

    assert running.poll() is Phase.RUNNING
    assert [running.finish(DefragmentationError("corrupt")), running.poll(RETRY_US - 1)] == [Phase.FAILED] * 2
