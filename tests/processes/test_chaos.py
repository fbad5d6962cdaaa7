"""A short run of `tox -e chaos`: one cluster, one short fault of each kind, and a fixed seed.

Most kinds that move replicas are left to `tox -e chaos`. Mounts and network namespaces need root, and the programs that
`.ci/run` installs. Without them the run leaves out the faults that need them, and says so.
"""

import time
from pathlib import Path
from random import Random

import click
import pytest
from chaos import report
from chaos.faults.disk_faults import fail_sync
from chaos.machines import Scratch, Shape, machines, missing_capabilities, start_nodes
from chaos.plan import KINDS, available, draw_each, scripted
from chaos.run import play
from chaos.shims import SLOW_SYNC_MS
from real_nodes.cluster import WAIT_MAX_S
from waiting import until

import rewind

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

SEED = 11
# It has a quarter of the load of `tox -e chaos`, because other tests run beside it.
SHAPE = Shape(pause_ms=160, deletions=True, sync_ms=SLOW_SYNC_MS)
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


def test_a_node_whose_sync_fails_beside_its_loop_exits_and_comes_back_with_every_event(tmp_path: Path) -> None:
    shape, versions = Shape(partitions=1, clients=0, sync_ms=SLOW_SYNC_MS), []

    with Scratch(tmp_path) as scratch, machines(SEED, shape, scratch / "run", missing_capabilities(scratch)) as world:
        cluster = world.cluster
        start_nodes(world)
        with rewind.connect(f"rewind://{cluster.servers}", timeout=WAIT_MAX_S) as store:

            def append_and_supervise() -> list[str]:
                versions.append(store.append("order-1", rewind.NewEvent("Noted", b"")).version)
                cluster.supervise()
                return cluster.ends

            fault = fail_sync(world, Random(SEED), 0)
            next(fault)
            try:
                (end,) = until(append_and_supervise)
            finally:
                for seconds in fault:
                    time.sleep(seconds)
            until(lambda: cluster.supervise() or not any(map(cluster.readiness_problem, cluster.nodes)))
            stored = [event.version for event in store.read("order-1")]

    assert "journal failed" in end
    assert cluster.breakdowns == []
    assert stored == versions == list(range(1, len(versions) + 1))
