"""The simulator's search for deleted data after `gone_before`."""

from histories.gone_before import NOT_GONE
from planted.gone import PLANTS
from planted.plant import planted
from simulator.clients.deletion_runs import run_with_deletions

RUN = 1


def test_a_run_with_faults_logs_gone_and_no_disk_has_the_data() -> None:
    findings, logged = run_with_deletions(RUN)

    assert (findings, logged["GONE"] > 0) == ([], True)


def test_data_that_counts_as_gone_without_a_defragmentation_is_found() -> None:
    with planted(next(plant for plant in PLANTS if plant.name == "gone by compaction")):
        findings, _ = run_with_deletions(RUN)

    assert any(NOT_GONE in finding for finding in findings)
