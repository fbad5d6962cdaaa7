"""A node's state about incoming peer connections."""

import pytest

from rewind_cluster.protocol.nodes import NodeInfo
from rewind_node.network.peers import NEVER_US, Incarnation, Peers


@pytest.mark.parametrize(("nonce", "reported_us"), [(b"first", 20), (b"second", NEVER_US)])
def test_a_report_outlasts_further_hellos_of_its_own_process_only(nonce, reported_us):
    peers, node = Peers(), NodeInfo("id", "n4", "h:1", "h:2", "h:3", {})
    peers.set_incarnation(Incarnation(b"first", node, None, heard_us=10, reported_us=20))

    peers.set_incarnation(Incarnation(nonce, node, None, heard_us=30))

    assert peers.incarnations["id"].reported_us == reported_us
