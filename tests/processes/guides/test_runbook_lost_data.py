"""The runbook's ways to "A node has lost its data", on real nodes, with the commands run as they are written."""

import os
import shutil
from signal import SIGCONT, SIGSTOP
from subprocess import CalledProcessError

import pytest
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import command
from real_nodes.runbook import append, give_up_data, replace_data, run, stored
from real_nodes.shell import run_script
from waiting import until

import rewind

pytestmark = pytest.mark.processes


def says(cluster, text):
    until(lambda: text in str((cluster.status() or {}).get("attention")), f"the status says {text!r}")


def replace_by_copy(cluster, node):
    """Put a copy in the place of a running node's files, as a move to another file system and back does."""
    files = node.directory / "shard-0"
    shutil.move(files, node.directory / "moved", copy_function=shutil.copy)
    shutil.copytree(node.directory / "moved", files)
    shutil.rmtree(node.directory / "moved")
    says(cluster, f"node {node.name}: do not restart it")


def back_up(cluster, repository):
    repository.mkdir(exist_ok=True)
    assert command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, "backup", "run", repository).code == 0


def restored(make_cluster, repository):
    cluster = make_cluster(1, name="restored")
    run_script(f"rewind-node restore {repository} --data-dir {cluster.nodes[0].directory}")
    assert "all is well" in run("lost-wait", cluster.serve(), cluster.nodes[0])
    return cluster


def test_all_nodes_whose_files_were_replaced_in_use_are_given_up_one_at_a_time(cluster, tmp_path):
    append(cluster, "Before")
    for node in cluster.nodes:
        replace_by_copy(cluster, node)
    append(cluster, "After")

    back_up(cluster, tmp_path / "backups")
    for node in cluster.nodes[:-1]:
        replace_data(cluster, node)
    give_up_data(cluster, cluster.nodes[-1])

    assert stored(cluster) == ("Before", "After")


def test_a_single_node_whose_files_were_replaced_in_use_is_restored_with_every_event(make_cluster, tmp_path):
    cluster = make_cluster(1).serve()
    append(cluster, "Before")
    replace_by_copy(cluster, cluster.nodes[0])
    append(cluster, "After")

    with pytest.raises(CalledProcessError):
        run("lost-check", cluster, cluster.nodes[0])
    back_up(cluster, tmp_path / "backups")
    cluster.stop()

    assert stored(restored(make_cluster, tmp_path / "backups")) == ("Before", "After")


def cut_short(cluster, node):
    node.stop()
    data = node.directory / "shard-0" / "data.mdb"
    os.truncate(data, 3 * 4096)
    cluster.start_node(node)
    assert node.process.wait(WAIT_MAX_S) == 7
    assert 'keep the directory, and see "A node does not start" in the runbook' in node.last_log_line()


def test_a_node_whose_file_is_cut_short_is_given_up_but_not_a_second_one(cluster):
    n1, n2, n3 = cluster.nodes
    append(cluster, "Kept")
    cut_short(cluster, n1)
    n3.stop()

    with pytest.raises(CalledProcessError):
        run("lost-check", cluster, n1)
    cluster.start_node(n3)
    give_up_data(cluster, n1)

    assert stored(cluster) == ("Kept",)
    assert n2.exit_code() is None


def test_a_single_node_whose_file_is_cut_short_is_restored_to_its_backup(make_cluster, tmp_path):
    cluster = make_cluster(1).serve()
    append(cluster, "In the backup")
    back_up(cluster, tmp_path / "backups")
    append(cluster, "Later")

    cut_short(cluster, cluster.nodes[0])

    assert command("--servers", cluster.servers, "--timeout", 1, "status", "--without", "n1").code != 0
    assert stored(restored(make_cluster, tmp_path / "backups")) == ("In the backup",)


def test_the_events_of_a_second_cluster_are_saved_before_its_node_rejoins_the_first(cluster):
    n1, *others = cluster.nodes
    append(cluster, "First")
    cluster.wait_synced()
    n1.stop()
    shutil.rmtree(n1.directory)
    for node in others:
        cluster.signal(node, SIGSTOP)
    with RealCluster(n1.directory.parent, nodes=1, port_base=n1.port) as second:
        with rewind.connect(second.serve().url, timeout=WAIT_MAX_S) as store:
            for name in "default", store.create_context("shop").name:
                store.with_context(name).append("accident", rewind.NewEvent("Second", name.encode()))
        for node in others:
            cluster.signal(node, SIGCONT)
        says(second, 'so this one is probably an accident; see "Two clusters share an address" in the runbook')

        for name in "default", "shop":
            run("second-cluster-export", cluster, n1, N1=n1.address, NAME=name)
        with pytest.raises(CalledProcessError):
            run("lost-check", second, n1)
        assert command("--servers", others[0].address, "status", "--without", "n1", "--wait").code == 0
    run("lost-set-aside", cluster, n1)
    cluster.start_node(n1)

    assert "all is well" in run("lost-wait", cluster, n1)
    assert stored(cluster) == ("First",)
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        for name in "default", store.create_context("shop").name:
            saved = n1.directory.parent / f"{name}.jsonl"
            assert command("--servers", cluster.servers, "--context", name, "import", saved).code == 0
            assert [event.data for event in store.with_context(name).read("accident")] == [name.encode()]


def test_the_check_fails_for_a_node_that_a_recovery_has_left_out_and_the_other_steps_reuse_its_machine(cluster):
    n1, n2, n3 = cluster.nodes
    append(cluster, "Kept")
    cluster.wait_synced()
    old_id = cluster.status()["cluster_id"]
    cluster.stop()
    run_script(f"rewind-node recover --data-dir {n1.directory} --cluster {old_id} --lost n2,n3")

    with RealCluster(n1.directory.parent, nodes=1, port_base=n1.port) as recovered:
        checked = command("--servers", recovered.serve().servers, "status", "--without", "n2")
        for node in n2, n3:
            run("lost-set-aside", cluster, node)
            cluster.start_node(node)
        until(lambda: len((recovered.status() or {}).get("nodes", ())) == 3, "both have joined")

        assert checked.code == 1
        assert "the cluster was recovered without n2" in checked.err
        assert "all is well" in run("lost-wait", cluster, n2)
        assert command("--servers", cluster.servers, "status", "--without", "n2", "--wait").code == 0
        assert stored(cluster) == ("Kept",)
