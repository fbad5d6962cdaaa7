"""What commands report while a node is cut off from its peers or from its clients, and during an outage."""

import json
import shutil
import threading
import zipfile
from unittest.mock import patch

import pytest
from chaos.named import APPLICATION
from real_nodes.named_site import append_to_all, in_namespaces
from waiting import until

import rewind
from rewind.cli.cluster_operator import ClusterOperator

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]


def asking_first(site, node):
    """Return a context in which a node's status is the first that each command gets."""
    node_id, real = site.view(node)["node_id"], ClusterOperator._status_of
    return patch.object(ClusterOperator, "status", lambda self, **_: real(self, node_id, 60_000_000))


def patient():
    """Return a context in which commands give the nodes that answer enough time on a busy machine."""
    return patch.multiple("rewind.cli.cluster_operator", MAJORITY_US=8_000_000, AWAY_NODE_US=8_000_000)


@in_namespaces()
def test_commands_report_the_view_of_the_majority_and_not_that_of_an_isolated_node(site):
    n1, n2, _ = site.nodes
    site.serve()
    site.cut(n1, "n2", "n3")
    until(lambda: site.view(n1)["cut_off"] and set(site.leaders(n2).values()) <= {"n2", "n3"})
    assert site.admin("settings", "copy-share", "30%", via=n2).code == 0
    until(lambda: all(site.view(node)["settings"]["copy-share"].startswith("30") for node in site.nodes[1:]))
    until(lambda: all(site.view(node)["nodes"][0]["state"] == "down" for node in site.nodes[1:]))
    bundle = n1.directory.parent / "bundle.zip"

    with asking_first(site, n1), patient():
        text = site.admin("status", via=n1).out
        (status,), nodes, partitions = (
            site.rows(*words.split()) for words in ("status", "node list", "partition list")
        )
        setting = site.admin("settings", "copy-share").out
        can_do_without = [site.admin("status", "--without", name).code == 0 for name in ("n1", "n2")]
        site.admin("support-bundle", bundle)

    assert "no majority" not in text
    assert "accepts no appends" not in text
    assert "note: node n1 runs and answers this command, but is cut off" in text
    assert not status["cut_off"]
    assert [row["state"] for row in nodes] == ["down", "up", "up"]
    assert all(row["leader"] for row in partitions)
    assert setting.startswith("30")
    assert can_do_without == [True, False]
    assert "no majority" not in str(json.loads(zipfile.ZipFile(bundle).read("summary.json"))["attention"])


@in_namespaces()
def test_a_drain_is_not_called_done_because_an_isolated_node_sees_no_leaders(site):
    n1, n2, _ = site.nodes
    site.serve()
    site.cut(n1, "n2", "n3")
    until(lambda: site.view(n1)["cut_off"] and all(site.leaders(n2).values()))
    isolated = site.view(n1)
    isolated["map_index"] += 100  # It was cut off only after it had learnt of the drain.
    isolated["nodes"][1]["duty"] = "drained"

    with (
        patch.object(ClusterOperator, "status", return_value=isolated),
        patch.object(ClusterOperator, "_status_of", return_value=None),
    ):
        result = site.admin("node", "drain", "n2", "--wait", "--timeout", 5, via=n2)

    assert result.code == 1
    assert "not done after" in result.err


@in_namespaces()
def test_in_an_outage_all_nodes_are_asked_at_once_and_the_view_is_called_one_node_s(site):
    n1, n2, n3 = site.nodes
    site.serve()
    site.kill(n2, n3)
    until(lambda: site.view(n1)["cut_off"])
    together, real = threading.Barrier(2, timeout=60), ClusterOperator._status_of

    def ask(*arguments, **options):
        together.wait()
        return real(*arguments, **options)

    with patch.object(ClusterOperator, "_status_of", ask):
        status, nodes = site.admin("status"), site.admin("node", "list")

    assert "attention: no majority" in status.out
    assert "note: this is only the view of n1, which is cut off from n2 and n3" in status.out
    assert "this is only the view of n1" in nodes.err


@in_namespaces()
def test_a_node_that_clients_cannot_reach_gets_a_note_and_a_drain_moves_its_partitions(site):
    n1, n2, _ = site.nodes
    site.serve()
    site.cut(n2, APPLICATION)

    noted = site.admin("status", "--check", via=n1)
    drained = site.admin("node", "drain", "n2", "--wait", "--timeout", 60, via=n1)

    assert f"note: node n2 is up, but does not answer this command at {n2.address}" in noted.out
    assert (noted.code, drained.code) == (0, 0), (noted, drained)
    with site.connect() as store:
        append_to_all(store)


def revert_to_a_lower_term(site, store):
    """Let a store learn a leader of a high term, put back the disks from before, and return that leader."""
    site.kill()
    for node in site.nodes:
        shutil.copytree(node.directory, node.directory.with_suffix(".snapshot"))
    site.serve()
    for _ in range(3):
        killed = leader_of(site, site.nodes[0])
        site.kill(killed)
        append_to_all(store)
        site.start(killed)
        site.wait_well()
    last = leader_of(site, site.nodes[0])
    site.kill()
    for node in site.nodes:
        shutil.rmtree(node.directory)
        node.directory.with_suffix(".snapshot").rename(node.directory)
    return last


def leader_of(site, asked):
    return site.cluster.node(until(lambda: site.leaders(asked).get(1)))


@in_namespaces(partitions=1)
def test_after_a_revert_of_all_disks_a_writer_finds_a_leader_with_a_lower_term(site):
    site.serve()
    with site.connect() as store:
        last = revert_to_a_lower_term(site, store)

        site.start(*(node for node in site.nodes if node is not last))

        append_to_all(store)


@in_namespaces(partitions=1)
def test_after_a_revert_of_all_disks_a_writer_leaves_a_former_leader_that_now_follows(site):
    site.serve()
    with site.connect() as store:
        last = revert_to_a_lower_term(site, store)
        others = [node for node in site.nodes if node is not last]
        cuts = [cut for node in others for cut in site.cut(node, APPLICATION)]
        site.start(*others)
        leader_of(site, others[0])
        site.start(last)
        assert leader_of(site, last) is not last
        with pytest.raises(rewind.Unavailable, match=f"connected to node {last.name}"):
            store.append("s-1", rewind.NewEvent("Happened", b""), timeout=8)

        for cut in cuts:
            site.network.take(*cut)

        append_to_all(store)
