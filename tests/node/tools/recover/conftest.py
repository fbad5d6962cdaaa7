"""Clusters before and after a disaster."""

import pytest
from node_cores.disaster_site import Site

from rewind_cluster import feature_levels


@pytest.fixture
def make_site(make_cluster, named):
    def make(hosts=3, partitions=2, level=feature_levels.PROGRAM, **options):
        cluster = make_cluster(hosts, partitions, level=level, **options).start()
        cluster.until(lambda: all(host.state.map and host.state.map.level == level for host in cluster.hosts))
        return Site(cluster, named)

    return make


@pytest.fixture
def site(make_site):
    """Return three hosts with two partitions, and the events a and b in the stream `order`."""
    made = make_site()
    made.append("order", "a", "b")
    return made


@pytest.fixture
def lone_survivor(site):
    """Return the site with all hosts stopped, and the disks of n2 and n3 replaced by empty ones."""
    site.stop()
    for host in site.hosts[1:]:
        host.wipe()
    return site
