"""The status advises a key only for nodes that run without one."""

from rewind_cluster.access.keys import ClusterKey
from rewind_node.access.overview import security_lines


def test_a_node_without_a_key_is_told_apart_from_one_that_is_down(make_cluster):
    cluster = make_cluster(3, partitions=1)
    n1, n2, n3 = cluster.hosts
    for host in (n1, n2):
        host.keys, host.insecure = (ClusterKey.of("ab" * 32),), True
    cluster.start()

    cluster.until(
        lambda: "not secure yet: no key was reported by n3: start each node with one" in security_lines(n1.state)
    )
    n3.crash()

    cluster.until(lambda: "not secure yet: waiting for a report from n3" in security_lines(n1.state))
    assert not any("start each node" in line for line in security_lines(n1.state))


def test_new_nodes_without_a_majority_give_no_advice_about_keys(three):
    cluster = three.cluster
    for host in cluster.hosts[1:]:
        host.wipe()
        host.start()

    cluster.until(lambda: all(host.state.map for host in cluster.hosts))
    cluster.turns(2500)

    assert [security_lines(host.state) for host in cluster.hosts] == [[], [], []]
