"""Timestamps of real nodes whose wall clocks are wrong, and resolved timestamps after all nodes were killed."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest
from chaos.clocks import Clock
from chaos.shims import compile_shim
from raw_protocol.sockets import RawClient
from real_nodes.cluster import RealCluster

import rewind
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.protocol.ranges import Cut, CutIs
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalNode

pytestmark = pytest.mark.processes

DEFAULT = 1  # the number of the default context


class UnreplicatedCluster(RealCluster):
    """Nodes that share no data partition, so that only clients carry a timestamp from one to another at once."""

    def _flags(self, node: LocalNode) -> list[str]:
        return [*super()._flags(node), "--replication-factor", "1"]


@contextmanager
def with_clocks(directory: Path, *ahead_s: int) -> Iterator[RealCluster]:
    """Run three nodes whose wall clocks are ahead by these times."""
    shim, clocks = compile_shim("clock", directory), [Clock(directory / f"clock-{number}") for number in range(3)]
    with UnreplicatedCluster(directory, nodes=3, partitions=3, port_base=free_port_base(3)) as cluster:
        for node, clock, seconds in zip(cluster.nodes, clocks, ahead_s, strict=True):
            clock.set_wall(seconds)
            with pytest.MonkeyPatch.context() as patch:
                for name, value in clock.environment(shim).items():
                    patch.setenv(name, value)
                cluster.start_node(node)
        yield cluster.serve()


def effects_below_their_causes(cluster: RealCluster) -> int:
    """Have one client append causes at n1, and another read each and append its effect at n3."""
    leaders, inverted = cluster.leaders(), 0
    with rewind.connect(cluster.url) as clerk, rewind.connect(cluster.url) as bank:
        invoices, payments = (
            next(name for name in map(str, count()) if leaders[clerk.partition_of(name)] == node)
            for node in ("n1", "n3")
        )
        for _ in range(30):
            clerk.append(invoices, [rewind.NewEvent("Invoiced", b"") for _ in range(10)])
            (cause,) = bank.read(invoices, reverse=True, limit=1)
            inverted += bank.append(payments, rewind.NewEvent("Paid", b"")).timestamp <= cause.timestamp
    return inverted


def test_a_leader_that_is_two_minutes_behind_stamps_effects_above_their_causes(tmp_path):
    with with_clocks(tmp_path, 0, 0, -120) as cluster:
        assert effects_below_their_causes(cluster) == 0


def test_effects_are_stamped_above_their_causes_after_all_wall_clocks_were_set_back(tmp_path):
    with with_clocks(tmp_path, 3600, 3600, 3600) as cluster:
        effects_below_their_causes(cluster)
        cluster.kill_all()
        for node in cluster.nodes:
            cluster.start_node(node)  # It now has the right time.
        cluster.wait_serving()

        assert effects_below_their_causes(cluster) == 0


def test_the_followers_keep_a_resolved_timestamp_after_all_nodes_were_killed(make_cluster):
    cluster = make_cluster(partitions=1).serve()
    leader, wanted = cluster.leader(1), (time.time_ns() // 1000 + 50_000_000) << COUNTER_BITS
    with RawClient(leader.address) as client:
        client.send(Cut(1, DEFAULT, [1], wanted, client.hello().time_us + 60_000_000))
        (row,) = client.receive(CutIs)[0].rows
        cluster.kill_all()

    for node in cluster.nodes:
        if node is not leader:
            cluster.start_node(node)
    with rewind.connect(cluster.url, timeout=60) as store:
        assert store.append("order-1", rewind.NewEvent("Placed", b"")).timestamp > row.timestamp >= wanted
