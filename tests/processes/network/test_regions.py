"""The label `lead=no` on real nodes in three regions."""

import pytest
from chaos.distance import distances
from fork_server import python_with
from real_nodes.named_site import REGIONS_MS, append_to_all, in_namespaces
from waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

STEADY_S = 3  # in place of a minute
IMPATIENT = (
    "import runpy; from rewind_node.placement import leader_transfer;"
    f"leader_transfer.STEADY_US = {STEADY_S}_000_000; runpy.run_module('rewind_node', run_name='__main__')"
)


def label_distant_nodes(site):
    for node in site.nodes:
        site.cluster.use(node, [*python_with("rewind_node"), "-c", IMPATIENT])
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
