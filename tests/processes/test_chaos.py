"""A short run of `tox -e chaos`: one cluster, one short fault of each kind, and a fixed seed.

Most kinds that move replicas are left to `tox -e chaos`. Mounts and network namespaces need root, and the programs that
`.ci/run` installs. Without them the run leaves out the faults that need them, and says so.
"""

from pathlib import Path

import click
import pytest
from chaos import report
from chaos.machines import Scratch, Shape, missing_capabilities
from chaos.plan import KINDS, available, draw_each, scripted
from chaos.run import play

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts"), pytest.mark.timeout(400)]

SEED = 11
SHAPE = Shape(pause_ms=160, deletions=True)  # a quarter of the load of `tox -e chaos`: other tests run beside it
CALLS_MIN = 1000


def test_real_nodes_keep_every_promise_through_one_fault_of_each_kind(
    tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str]
) -> None:
    with Scratch(tmp_path_factory.getbasetemp()) as scratch:
        missing = missing_capabilities(scratch)
        faults = draw_each(SEED, available(KINDS, missing))
        verdict, _ = play(SEED, faults, SHAPE, scratch / "run", missing, click.echo)

        rows = report.rows_of(faults, verdict.told, verdict.findings, SHAPE.partitions)
        told = report.summary([report.run_as_json(SEED, faults, verdict, rows, 0.0)], missing)
        with capsys.disabled():
            click.echo("\n" + "\n".join(report.table(told)))

    found = [f"{finding.kind}: {finding.text}" for finding in verdict.findings]
    assert not found, "\n".join(found)
    assert len(rows) == len(faults), "each fault ran and was healed"
    assert verdict.told.operations >= CALLS_MIN
    assert verdict.deletions["recovery points"] > 0
    assert Path(scratch).exists() is False, "nothing is left behind"


def test_no_node_says_that_all_is_well_while_one_is_unreachable_behind_or_without_its_data(tmp_path: Path) -> None:
    course = [(3.0, "cannot dial out", 14.0), (20.0, "far behind", 14.0), (41.0, "disk lost, refilled slowly", 14.0)]
    shape = Shape(clients=2, pause_ms=240, zones="abc")

    with Scratch(tmp_path) as scratch:
        verdict, _ = play(
            SEED, scripted(SEED, course), shape, scratch / "run", missing_capabilities(scratch), click.echo
        )

    assert [f"{finding.kind}: {finding.text}" for finding in verdict.findings] == []
    assert verdict.health_checked_s > 0, "the cluster was weak for longer than the delay"
    assert verdict.told.counts["mark ok"] > 0
