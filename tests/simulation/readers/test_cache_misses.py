"""Runs in which rows are missing from the page cache."""

from dataclasses import replace

import pytest
from planted.plant import Change, Plant, planted
from simulator import short_runs
from simulator.faults.cache_misses import with_misses
from simulator.profiles import draw_plan
from simulator.run import run

from rewind_node.partition.read_replies import ReadReplies
from rewind_node.storage.base.page_cache import WAITING, PageCache

KINDS = {"short": short_runs.FIRST_SEED, "deletions": 2_000_002, "tags": 4_000_001}
WRITING_READ = Plant(
    "write within an attempt",
    "a read commits the store",
    "an attempt is repeated, and its writes are not undone",
    0,
    (),
    (Change(ReadReplies._serve_stream, "+ self.index.engine.commit()\n  expired, truncated = 0, chunk.truncated"),),
)


def cold_plan(seed):
    plan = draw_plan(seed)
    return replace(plan, shape=replace(plan.shape, cold=True))


@pytest.mark.parametrize("first", [1, *KINDS.values()])
def test_most_seeds_of_a_campaign_have_misses_and_some_have_none(first):
    assert 10 < sum(with_misses(draw_plan(seed)).shape.cold for seed in range(first, first + 20)) < 20


@pytest.mark.parametrize("seed", KINDS.values(), ids=KINDS)
def test_reads_and_appends_wait_for_the_disk_and_every_promise_is_kept(seed, monkeypatch):
    owners, attempt = set(), PageCache.attempt

    def recording_attempt(cache, owner, *arguments, **options):
        result = attempt(cache, owner, *arguments, **options)
        if result is WAITING:
            owners.add(type(owner).__name__)
        return result

    monkeypatch.setattr(PageCache, "attempt", recording_attempt)

    assert not run(cold_plan(seed)).findings
    assert owners >= {"PendingRead", "SendEpoch"}


def test_a_planted_write_within_an_attempt_is_found():
    with planted(WRITING_READ):
        findings = run(cold_plan(short_runs.FIRST_SEED)).findings

    assert "an attempt only reads" in str(findings)
