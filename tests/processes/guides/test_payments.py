"""The manual's payment example through a restore and a recovery, which lose its renewals."""

import runpy
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from unittest.mock import MagicMock

import pytest
from app_examples.domain import WAIT_S
from manual import block
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind.app import Timer
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

IMPORTS = "from dataclasses import dataclass\nimport rewind\nfrom rewind.app import Codec, Commands\n"
PLANS, PERIODS = 4, 2


def restore(cluster, folder):
    (backups := folder / "backups").mkdir()
    assert command("--servers", cluster.servers, "--timeout", WAIT_S, "backup", "run", backups).code == 0
    yield
    shutil.rmtree(cluster.nodes[0].directory)
    subprocess.run([*PROGRAM, "restore", backups, *cluster._flags(cluster.nodes[0])], check=True)


def recovery(cluster, folder):
    directory, cluster_id = cluster.nodes[0].directory, cluster.status()["cluster_id"]
    cluster.stop()
    options = ["--cluster", cluster_id, "--snapshot-time", datetime.now(UTC).isoformat()]
    shutil.copytree(directory, folder / "snapshot")
    cluster.serve()
    yield
    shutil.rmtree(directory)
    (folder / "snapshot").rename(directory)
    subprocess.run([*PROGRAM, "recover", "--data-dir", directory, *options], check=True)


@pytest.mark.parametrize("procedure", [restore, recovery])
def test_no_card_is_charged_twice(make_cluster, tmp_path, procedure):
    cluster, service = make_cluster(nodes=1, partitions=2).serve(), MagicMock()
    charge = service.connect().__enter__().charge  # Threads that create a part of a mock at once get different ones.
    (tmp_path / "page.py").write_text(IMPORTS + block("effects-charge"))

    def load(store):
        return runpy.run_path(str(tmp_path / "page.py"), {"store": store, "payment_service": service})

    def run_application():
        with rewind.connect(cluster.url, timeout=WAIT_S) as store, (page := load(store))["charges"], page["renewals"]:
            until(lambda: len(list(store.read_all(types=["Renewed"]))) == PLANS * PERIODS)
            page["charges"].catch_up(timeout=WAIT_S)

    with rewind.connect(cluster.url, timeout=WAIT_S) as store, (page := load(store))["charges"]:
        for number in range(PLANS):
            page["plans"].execute(f"plan-{number}", lambda _: [Timer.after("renew", -timedelta(days=31))])

    for _ in procedure(cluster, tmp_path):
        run_application()
        cluster.stop()
    cluster.serve()
    run_application()

    keys = [each.kwargs["idempotency_key"] for each in charge.call_args_list]
    assert len(set(keys)) == PLANS * PERIODS <= len(keys) / 2
