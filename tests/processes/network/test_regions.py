"""The label `lead=no` on real nodes: over three regions, and beside a release that does not know it."""

import sys
from datetime import datetime
from itertools import pairwise

import pytest
from chaos.distance import distances
from real_nodes.last_release import source_of
from real_nodes.named_site import REGIONS_MS, append_to_all, in_namespaces
from real_nodes.releases import RELEASES
from waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

STEADY_S = 3  # in place of a minute
IMPATIENT = (
    "import runpy; from rewind_node.placement import leader_transfer;"
    f"leader_transfer.STEADY_US = {STEADY_S}_000_000; runpy.run_module('rewind_node', run_name='__main__')"
)


def label_distant_nodes(site):
    for node in site.nodes:
        site.cluster.use(node, [sys.executable, "-P", "-c", IMPATIENT])
        node.flags = "--label", f"zone=zone-{node.name}", "--leader-zones", "zone-n1"


@in_namespaces()
def test_leaders_gather_beside_the_application_and_return_after_its_node_has_died(site):
    n1, n2, _ = site.nodes
    label_distant_nodes(site)
    with distances(site.network, REGIONS_MS):
        site.serve()
        until(lambda: set(site.leaders(n2).values()) == {"n1"})
        site.wait_well()
        refused = site.admin("partition", "transfer", 1, "n2")

        with site.connect() as store:
            site.kill(n1)
            append_to_all(store)
            site.start(n1)
            until(lambda: set(site.leaders(n2).values()) == {"n1"})
            append_to_all(store)

    assert refused.code != 0
    assert "n2 has the label lead=no" in refused.err


@in_namespaces(partitions=2)
def test_beside_an_older_release_a_leader_moves_at_most_once_in_the_time_that_makes_a_node_stable(site):
    n1, n2, _ = site.nodes
    label_distant_nodes(site)
    old = source_of(RELEASES["0.10.0"], n1.directory.parent / "release")
    site.cluster.use(n1, [*old[: old.index("-m")], "-c", IMPATIENT])
    n1.flags = ()

    def handovers():
        lines = (line for node in site.nodes for line in node.log_file.read_text().splitlines())
        found = (line for line in lines if "handing over" in line and "partition=2" in line)
        return sorted(datetime.fromisoformat(line.split()[0]) for line in found)

    site.serve()
    with site.connect() as store:
        first = site.view(n2)["nodes"][0]["state_s"]
        until(lambda: site.view(n2)["nodes"][0]["state_s"] > first + 3 * STEADY_S and handovers())
        append_to_all(store)
    site.wait_well()

    assert all((later - earlier).total_seconds() >= STEADY_S for earlier, later in pairwise(handovers()))
