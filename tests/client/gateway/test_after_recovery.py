"""Long-running commands whose cluster is recovered at the same address."""

import socket

import pytest
from gateways.running import WAIT_S, Caller
from real_nodes.cluster import RealCluster
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind_node.tools.local.demo import free_port_base


@pytest.mark.processes
def test_commands_that_can_never_work_again_exit_and_a_restarted_gateway_serves(start, tmp_path):
    with (
        RealCluster(tmp_path / "nodes", nodes=1, partitions=1, port_base=free_port_base(1)) as cluster,
        socket.create_server(("127.0.0.1", 0)) as service,
    ):
        (node,), words = cluster.serve().nodes, ("--servers", cluster.servers, "--timeout", WAIT_S)
        gateway = start(*words, "gateway", "--listen", "127.0.0.1:0")
        caller = Caller(gateway.url())
        caller.append("s")
        with rewind.connect(cluster.servers, timeout=WAIT_S) as store:
            idle = store.with_context(store.create_context("idle").name)
            url = f"http://127.0.0.1:{service.getsockname()[1]}"
            push = start(*words, "--context", "idle", "group", "push", "g", url, "--after=start")
            until(lambda: idle.groups() and caller.get("/readyz").status == 200, "both have reached the cluster")
        cluster_id = cluster.status_of(node)["cluster_id"]

        cluster.terminate(node)
        run_script(f"rewind-node recover --data-dir {node.directory} --cluster {cluster_id} --verify")
        cluster.start_node(node)

        for each in (gateway, push):
            assert (each.process.wait(WAIT_S), "restart it" in each.log, "Traceback" in each.log) == (1, True, False)
        restarted = start(*words, "gateway", "--listen", "127.0.0.1:0")
        assert Caller(restarted.url()).get("/v1/version", stream="s").json == {"version": 1}
