"""Runs in which compression is turned on and off."""

from dataclasses import replace

import pytest
from planted.plant import Change, Plant, planted
from simulator.faults.compression import ROWS
from simulator.profiles import campaign_plan, draw_plan
from simulator.run import run

from rewind_node.storage.log.store import NodeStore

SEED = 2_000_006  # with deletions
STORED_SCAN = Plant(
    "scan of stored rows",
    "a scan of the log does not decompress",
    "intact entries seem corrupt",
    0,
    (),
    (
        Change(
            NodeStore._scan_log,
            """
            + stored = self.engine.get(layout.log_table(partition), key, stored=True)
              found = layout.index_of_key(key)
            """,
        ),
    ),
)


def compressed_plan():
    plan = draw_plan(SEED)
    return replace(plan, shape=replace(plan.shape, compressed=True))


def test_some_seeds_of_a_campaign_have_compression():
    assert 2 < sum(campaign_plan(seed).shape.compressed for seed in range(SEED, SEED + 20)) < 12


def test_every_promise_is_kept_with_compressed_rows():
    outcome = run(compressed_plan())

    assert not outcome.findings
    assert outcome.counts["cluster"][ROWS] > 20


@pytest.mark.tooling
def test_a_planted_scan_that_does_not_decompress_is_found():
    with planted(STORED_SCAN):
        assert run(compressed_plan()).findings
