"""The steady state in a cluster with keys, where each request is authorized first."""

from rewind_cluster.protocol.client_messages import Code


def test_a_users_appends_take_the_steady_state(three, named):
    cluster, writer = three.cluster, three.user("writer", "append default")
    leader = cluster.await_leader(1)
    cluster.until(lambda: "writer" in leader.state.map.access.users)
    writer.hello(leader)
    writer.session(1)
    cluster.align(200_000, 10_000)  # No heartbeat is due for a while.

    codes = [writer.append("order-1", named("event"))[0] for _ in range(5)]

    assert codes == [Code.OK] * 5
    assert leader.state.metrics.steady_events == 5
