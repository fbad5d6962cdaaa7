"""Deletions and retention under faults. `DELETION_SEEDS` sets the number of runs."""

import os
from collections import Counter

import pytest
from histories.gone_before import NOT_GONE
from planted.gone import PLANTS
from planted.plant import Change, Plant, planted
from simulator.clients.deletion_runs import run_with_deletions

from rewind_node.core.retention import RetentionEnforcer
from rewind_node.partition.append_validation import AppendValidator
from rewind_node.partition.range_reader import RangeReader

SEEDS = int(os.environ.get("DELETION_SEEDS", "3"))


def test_histories_with_deletions_are_linearizable() -> None:
    counts: Counter[str] = Counter()
    for number in range(SEEDS):
        findings, logged = run_with_deletions(number)
        counts += logged

        assert findings == [], f"run {number}"
    assert min(counts["DELETION"], counts["WATERMARK"], counts["SNAPSHOT"], counts["GONE"]) > 0


MUTATIONS = {
    "ranges are served from the cache as they were logged": Change(
        RangeReader._entries,
        """
        - runs, cost = self._runs(index.partition, context, row)
        + if (index.partition, row.index, row.first_position) in self._recent:
        +     yield self._runs(index.partition, context, row)
        +     first, expected = False, row.first_position - 1 if reverse else row.last_position + 1
        +     if expected <= expired:
        +         return
        +     continue
        + runs, cost = self._runs(index.partition, context, row)
        """,
    ),
    "a deletion of the newest version is refused": Change(
        AppendValidator._validate_deletion,
        """
        - if validated.mismatch is None and version < request.version_needed:
        + if validated.mismatch is None and version <= request.version_needed:
        """,
    ),
    "events expire before they are due": Change(
        RetentionEnforcer._log,
        """
        - watermark = watermark_up_to(replica.index, self._state.store, context, position)
        + watermark = watermark_up_to(replica.index, self._state.store, context, replica.index.position(context))
        """,
    ),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_planted_bug_is_found(name: str) -> None:
    with planted(Plant(name, "", "", 0, (), (MUTATIONS[name],))):
        assert any(run_with_deletions(number)[0] for number in range(3))


def test_data_that_counts_as_gone_without_a_defragmentation_is_found() -> None:
    with planted(next(plant for plant in PLANTS if plant.name == "gone by compaction")):
        findings, _ = run_with_deletions(1)

    assert any(NOT_GONE in finding for finding in findings)
