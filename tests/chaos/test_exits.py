"""A node's exit counts as a breakdown unless an injected fault explains it."""

import sys
import time
from itertools import islice
from pathlib import Path

import pytest
from chaos import nodes
from chaos.faults.disk_faults import withdraw_excuses
from chaos.nodes import DISK_EXIT_CODES, FAILED_STARTS_MAX, ChaosNode, Cluster

WAIT_MAX_S = 60.0
POLL_S = 0.01
ABORT = "import os; os.abort()"
CAUGHT = "raise ValueError"


def crash_looped(directory: Path, monkeypatch: pytest.MonkeyPatch, program: str, *, damaged: bool) -> Cluster:
    """Return a cluster whose one node exits at every start, after as many starts as a corrupted node is allowed."""
    monkeypatch.setattr(nodes, "RESTART_S", 0.0)
    node = ChaosNode("n1", 1, directory / "n1", damaged=damaged)
    cluster = Cluster([node], 1, None, None, program=(sys.executable, "-c", program))
    cluster.start(node)
    give_up = time.monotonic() + WAIT_MAX_S
    while not node.lost and len(cluster.ends) + len(cluster.breakdowns) <= FAILED_STARTS_MAX:
        assert time.monotonic() < give_up
        cluster.supervise()
        time.sleep(POLL_S)
    cluster.kill()
    return cluster


@pytest.mark.slow
def test_a_node_that_aborts_at_each_start_is_out_of_the_run_if_it_was_corrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = crash_looped(tmp_path, monkeypatch, ABORT, damaged=True)

    assert cluster.alive == []
    assert (len(cluster.ends), cluster.breakdowns) == (FAILED_STARTS_MAX, [])


@pytest.mark.parametrize(("program", "damaged"), [(ABORT, False), (CAUGHT, True)], ids=["undamaged", "other end"])
def test_any_other_exit_is_a_breakdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, damaged: bool
) -> None:
    cluster = crash_looped(tmp_path, monkeypatch, program, damaged=damaged)

    assert len(cluster.alive) == 1
    assert (cluster.ends, len(cluster.breakdowns)) == ([], FAILED_STARTS_MAX + 1)


def test_a_disk_fault_explains_the_exit_of_a_frozen_node_until_it_has_run_again(tmp_path):
    node = ChaosNode("n1", 1, tmp_path, excuses=set(DISK_EXIT_CODES), stopped=1)
    waits = withdraw_excuses([node], DISK_EXIT_CODES)

    list(islice(waits, 1000))
    assert node.excuses == DISK_EXIT_CODES

    node.stopped = 0
    list(waits)
    assert not node.excuses
