"""The procedures of `docs/operate/recovery.md` on real nodes, with its commands run as they are written."""

import re
import shutil
from datetime import UTC, datetime

import pytest
from manual import block, manual_text
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.local_cluster import readiness_problem

pytestmark = pytest.mark.processes

INSPECTED = """\
cluster    …
nodes      n1, n2, n3
this node  n1

partition         index    term  last entry                   replica
        0  …  voter
        1  …  voter
"""


def run(name, node=None, cluster=None, **words):
    """Run a block on a node, with values in place of its capitalized words, and return its output."""
    commands = block(name).replace("/var/lib/rewind", str(node.directory) if node else "")
    if cluster is not None:
        credentials = f"--credentials {cluster.key}" if isinstance(cluster, KeyedCluster) else ""
        commands = commands.replace("a.example:7070 --credentials ~/cluster.key", f"{cluster.servers} {credentials}")
        commands = commands.replace("> ~/written-since.jsonl", "")
    for word, value in words.items():
        commands = re.sub(rf"\b{word}\b", value, commands)
    return run_script(commands)


def append(store, kind, count):
    """Append events to streams of all partitions, and return the checkpoint after them."""
    for number in range(count):
        store.append(f"order-{number}", NewEvent(kind, b""))
    list(reader := store.read_all())
    return reader.checkpoint


def test_two_of_three_disks_are_gone_in_a_cluster_with_a_key(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.serve().nodes
        user = cluster.user("shop", "--read", "*", "--append", "*")
        cluster.user("former", "--read", "*")
        running = rewind.connect(credentials=user, timeout=WAIT_MAX_S)
        kept = append(running, "Kept", 10)
        stored = sorted(running.read_all())
        cluster.wait_synced()
        n1.stop()
        saw_lost = append(running, "Lost", 10)
        assert command("--servers", cluster.servers, "--credentials", cluster.key, "user", "remove", "former").code == 0
        for node in (n2, n3):
            cluster.kill(node)
            node.directory.rename(node.directory.with_suffix(".lost"))
        # A supervisor starts n1 and an empty replacement, which stores the old cluster's ID.
        cluster.start_node(n1)
        cluster.start_node(n2)
        until(lambda: n2.log_file.read_text().count("joined a cluster") == 2, "the replacement has joined")
        cluster.stop()

        shown = run("recovery-inspect", n1)
        old_id = re.search(r"--cluster (\w+)", shown)[1]
        for node in cluster.nodes:
            run("recovery-lost-majority", node, ID=old_id)
        cluster.serve()
        finished, users = cluster.admin("status", "--wait"), cluster.admin("user", "list")

        assert re.search(".*".join(map(re.escape, INSPECTED.split("…"))), shown), shown
        assert "all is well" in finished
        assert ("may be valid again" in shown, "former" in users) == (True, True)
        with running, pytest.raises(rewind.ProtocolError, match="restart it"):
            running.append("order-0", NewEvent("Late", b""))
        with rewind.connect(credentials=user, timeout=WAIT_MAX_S) as store:
            assert sorted(store.read_all()) == stored
            append(store, "New", 15)
            assert [event.type for event in store.read_all(after=kept)] == ["New"] * 15
            with pytest.raises(rewind.StaleCheckpoint):
                store.subscribe(after=saw_lost)
            assert store.status()["origin"]["lost"] == ["n2", "n3"]

        cluster.kill(n3)
        shutil.rmtree(n3.directory)
        n3.directory.with_suffix(".lost").rename(n3.directory)
        cluster.start_node(n3)
        assert n3.process.wait(WAIT_MAX_S) == 8
        assert "was recovered without this node" in n3.last_log_line()


def test_a_backup_that_is_newer_than_the_survivor_is_restored_on_an_empty_node(make_cluster, tmp_path):
    cluster = make_cluster(partitions=2).serve()
    n1, n2, n3 = cluster.nodes
    old_id = cluster.status()["cluster_id"]
    n1.stop()
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        checkpoint = append(store, "Missed by n1", 10)
    (repository := tmp_path / "repository").mkdir()
    assert command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, "backup", "run", repository).code == 0
    cluster.stop()
    for node in (n2, n3):
        shutil.rmtree(node.directory)

    for node in cluster.nodes:
        run("recovery-lost-majority", node, ID=old_id)
    run("recovery-newer-backup", n2, URL=str(repository), ID=old_id)
    cluster.serve()

    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        assert len(list(store.read_all(at_least=checkpoint))) == 10
        assert store.status()["origin"]["kind"] == "recovery"


@pytest.mark.parametrize("recovered", ["before the new events", "after the new events"])
def test_all_machines_were_rolled_back(make_cluster, recovered):
    cluster = make_cluster(partitions=2).serve()

    def connect():
        return rewind.connect(cluster.url, timeout=WAIT_MAX_S)

    def recover():
        cluster.stop()
        for node in cluster.nodes:
            run("recovery-rollback", node, ID=early.partition("/")[0], TIME=taken)

    with connect() as store:
        early = append(store, "Early", 10)
    taken = datetime.now(UTC).isoformat()
    cluster.stop()
    for node in cluster.nodes:
        shutil.copytree(node.directory, node.directory.with_suffix(".snapshot"))
    cluster.serve()
    with connect() as store:
        saw_lost = append(store, "Lost", 10)
    cluster.stop()
    for node in cluster.nodes:
        shutil.rmtree(node.directory)
        node.directory.with_suffix(".snapshot").rename(node.directory)

    if recovered == "before the new events":
        recover()
    cluster.serve()
    with connect() as store:
        append(store, "New", 15)
    if recovered == "after the new events":
        assert re.findall(r'"type":"(\w+)"', run("recovery-export", cluster=cluster, TIME=taken)) == ["New"] * 15
        recover()
        cluster.serve()

    with connect() as store:
        with pytest.raises(rewind.StaleCheckpoint) as refused:
            store.read_all(after=saw_lost)
        for checkpoint in (early, refused.value.checkpoint):
            assert [event.type for event in store.read_all(after=checkpoint)] == ["New"] * 15


def test_the_guide_quotes_the_reason_for_which_a_node_waits(make_cluster):
    cluster = make_cluster(nodes=2, partitions=1).serve()
    n1, n2 = cluster.nodes
    old_id = cluster.status()["cluster_id"]
    cluster.stop()
    shutil.rmtree(n1.directory)
    for node in cluster.nodes:
        run("recovery-lost-majority", node, ID=old_id)

    cluster.start()

    for quoted in ("is neither a seed nor named lost", "no seed has a voter's intact log of partition"):
        assert quoted in manual_text()
        until(lambda: quoted in (readiness_problem(n2) or ""), f"/readyz says {quoted!r}")  # noqa: B023
        assert quoted in n2.log_file.read_text()
