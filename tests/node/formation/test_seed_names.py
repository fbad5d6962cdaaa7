"""Seed names with several addresses: exactly one node bootstraps."""

from node_cores.seed_names import start_behind_names

from rewind_node.config.options import Bootstrap


def await_one_cluster(cluster):
    cluster.until(lambda: all(host.state.cluster_id for host in cluster.hosts))
    assert len({host.state.cluster_id for host in cluster.hosts}) == 1


def test_the_node_at_the_first_address_bootstraps_as_older_versions_expect(make_cluster):
    cluster = make_cluster(2)
    n1, n2 = cluster.hosts

    start_behind_names(cluster, {"all:7071": [n2, n1]}, n1, n2, bootstrap=Bootstrap.AUTO)

    await_one_cluster(cluster)
    assert [node.name for node in n1.state.bootstrap_record.nodes] == ["n2"]


def test_a_seed_whose_second_address_leads_to_another_seed_is_not_left_out(make_cluster):
    cluster = make_cluster(2)
    n1, n2 = cluster.hosts

    start_behind_names(cluster, {"a:7071": [n2, n1], "b:7071": [n1]}, n1, n2)

    await_one_cluster(cluster)
    assert [node.name for node in n1.state.bootstrap_record.nodes] == ["n1", "n2"]
