"""Recoveries from a survivor whose log ends before the snapshot that its compacted entries need."""

from types import SimpleNamespace

import pytest
from planted.compaction_scripts import PARTITION, up_to
from planted.compaction_scripts import lab as make_lab

from rewind_node.formation.log_report import read_log_report
from rewind_node.formation.preparation import prepare_recovery
from rewind_node.storage.log.prepared import Recovery, read_prepared
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools import recover as command


@pytest.fixture
def lab(make_cluster):
    with make_lab(make_cluster) as made:
        yield made


def test_a_survivor_that_was_catching_up_keeps_the_events_that_it_had_before(lab, tmp_path):
    lab.compact_without_follower()
    survivor, first_part = lab.follower, lab.replica(lab.leader).index.snapshots.row.first
    had = NodeStore(survivor.engine).last_index(PARTITION)
    lab.restart(survivor, up_to(first_part))
    lab.until(lambda: lab.replica(survivor).applied == first_part)
    old_id = survivor.state.cluster_id
    survivor.core.finish()
    for host in lab.hosts:
        host.crash()

    store = NodeStore(survivor.engine)
    prepare_recovery(store, old_id, Recovery(lost=(lab.leader.name, lab.other.name), accept_loss=(PARTITION,)))
    report, options = read_log_report(store, read_prepared(store)), SimpleNamespace(name="", data_dir=tmp_path)
    advice = "\n".join(command._advice(command._document(store, options, report), report, options))
    lab.cluster.seeds = (survivor.peer_address,)
    survivor.start()
    lab.cluster.await_leader(PARTITION)

    assert f"only {had} of the {first_part} entries in this directory's log of partition 1 count" in advice
    lab.client = lab.cluster.client("after the recovery")
    assert lab.read(survivor, "kept") == [b"one"]
