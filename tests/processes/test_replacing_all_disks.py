"""A script that trusts one health signal replaces every disk of a cluster under load, and nothing is lost."""

import asyncio
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException

import click
import pytest
from long_runs import scaled
from real_nodes.append_load import append_load
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.recorded import Record
from waiting import until

from rewind_node.tools.local.local_cluster import LocalNode, fetch

pytestmark = pytest.mark.processes

ROUNDS = scaled(1)
APPENDS_BEFORE = 100


def wait_for_readyz(_: RealCluster, node: LocalNode) -> None:
    def is_ready() -> bool:
        with suppress(OSError, HTTPException):
            fetch(node, "/readyz").close()
            return True
        return False

    until(is_ready, f"{node.name} is ready")


def wait_for_status(cluster: RealCluster, _: LocalNode) -> None:
    command = ["--servers", cluster.servers, "status", "--wait", "--timeout", str(WAIT_MAX_S)]
    done = subprocess.run([sys.executable, "-P", "-m", "rewind", *command], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.asyncio
@pytest.mark.parametrize("wait", [wait_for_readyz, wait_for_status])
async def test_all_disks_are_replaced_one_after_the_other_and_each_acknowledged_event_is_there_once(
    cluster: RealCluster, wait: Callable[[RealCluster, LocalNode], None]
) -> None:
    record, took_s = Record(), []

    async with append_load(cluster.url, record, workers=4, data=bytes(1000), pause_s=0.04) as load:
        await load.go_on(APPENDS_BEFORE)
        for node in cluster.nodes * ROUNDS:  # the next disk goes the moment that the signal allows it
            began_s = time.monotonic()
            cluster.kill(node)
            shutil.rmtree(node.directory)
            cluster.start_node(node)
            await asyncio.to_thread(wait, cluster, node)
            took_s.append(time.monotonic() - began_s)
        await load.go_on(APPENDS_BEFORE)

    await asyncio.to_thread(cluster.wait_synced)
    cluster.stop()
    click.echo(
        f"{len(took_s)} disks, each in {min(took_s):.1f} to {max(took_s):.1f} s; appends: {record.acknowledged} "
        f"acknowledged, {len(record.failures)} failed, {record.unknown} unknown"
    )
    assert cluster.check(record) == []
