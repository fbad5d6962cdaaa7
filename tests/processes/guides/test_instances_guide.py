"""The conversions of `deploy/systemd/README.md` on real nodes. The test does the work of systemd."""

import json

import pytest
from manual import block
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import command
from real_nodes.runbook import append, stored
from real_nodes.shell import run_script
from waiting import until

from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes


def rewind(cluster, *words):
    output = command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, *words)
    assert output.code == 0, output
    return output.out


def members(cluster):
    return {row["name"]: row["id"] for row in json.loads(rewind(cluster, "status", "--json"))["nodes"]}


def convert(cluster, name):
    """Run a block on one machine at a time."""
    for node in cluster.nodes:
        for line in block(name).split("&&"):
            match line.split():
                case "systemctl", "disable", "--now", _:
                    assert cluster.terminate(node) == 0
                case "systemctl", "enable", "--now", unit:
                    node.spawn([*PROGRAM, "run", *cluster._flags(node)], REWIND_INSTANCE=unit.partition("@")[2])
                case _:
                    run_script(line.replace("-o rewind -g rewind ", "").replace("/var/lib/rewind", str(node.directory)))
        cluster.wait_serving()
        assert "all is well" in rewind(cluster, "status", "--wait")


def test_machines_are_converted_to_instances_and_back(cluster, start_program):
    append(cluster, "Before")
    before = members(cluster)

    convert(cluster, "instances-convert")
    assert members(cluster) == {f"{name}-0": node_id for name, node_id in before.items()}
    others = [start_program(*cluster._flags(node), "--instance", "1") for node in cluster.nodes]
    until(lambda: len(members(cluster)) == 6, "the other instances have joined")
    assert "all is well" in rewind(cluster, "status", "--wait")
    append(cluster, "Between")
    rewind(cluster, "node", "remove", "n1-1,n2-1,n3-1", "--wait")
    for program in others:
        program.terminate()
    convert(cluster, "instances-go-back")

    assert members(cluster) == before
    assert stored(cluster) == ("Before", "Between")
