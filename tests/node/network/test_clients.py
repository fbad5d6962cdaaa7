"""The state of a client's connection is freed when it ends."""

import gc

from rewind_node.network.clients import Client


def test_a_closed_connection_is_freed_without_the_garbage_collector(cluster, named):
    client = cluster.client("short-lived")
    client.append("cart", named("added"))
    leader = cluster.await_leader(cluster.partition_of("cart"))
    gc.collect()  # Other tests may have left connections behind.
    gc.disable()
    try:
        before = sum(type(each) is Client for each in gc.get_objects())
        leader.core.client_protocol.disconnected(client.route(leader))
        after = sum(type(each) is Client for each in gc.get_objects())
    finally:
        gc.enable()

    assert after == before - 1
