"""The runbook's "A machine was put back to a snapshot" on real nodes, with its commands run as they are written."""

import json
import re
import shutil
import subprocess
from datetime import UTC, datetime
from itertools import count
from signal import SIGCONT, SIGSTOP

import pytest
from real_nodes.cluster import WAIT_MAX_S, eventually
from real_nodes.guides import block, holds, shell_environment
from real_nodes.keyed_cluster import command
from real_nodes.shell import run_script

import rewind
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

RUNBOOK = "operate/runbook.md"
WITNESSED_S = 4  # the two seconds of the guarantee, on a busy machine
STREAMS = [f"order-{number}" for number in range(8)]


def script(title, cluster, node, **words):
    """Return a block for a node, with values in place of its addresses and its capitalized words."""
    text = block(RUNBOOK, "bash", f"reverted: {title}").replace("a.example:7070", cluster.servers)
    text = text.replace("/var/lib/rewind", str(node.directory)).replace("~/", f"{node.directory.parent}/")
    for word, value in words.items():
        text = re.sub(rf"\b{word}\b", str(value), text)
    return text


def run(*arguments, **words):
    return run_script(script(*arguments, **words))


def shows(node, title):
    """Wait until a node's status has a block of the runbook, and return the `ID` and the earliest `TIME` in it."""
    lines, seen = block(RUNBOOK, "text", f"reverted: {title}").splitlines(), [""]

    def has_lines():
        seen[0] = " ".join(command("--servers", node.address, "--timeout", 5, "status").out.split())
        return all(holds(seen[0], line) for line in lines)

    eventually(has_lines, f"the status shows {lines}")
    ids, times = zip(*re.findall(r"--cluster (\w+) --snapshot-time (\S+)", seen[0]), strict=True)
    return {"ID": ids[0], "TIME": min(times)}


def append(cluster, kind):
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        for stream in STREAMS:
            store.append(stream, rewind.NewEvent(kind, b""))


def stored(cluster):
    """Return the types in the streams, which must all have the same."""
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        (types,) = {tuple(event.type for event in store.read(stream)) for stream in STREAMS}
    return types


def append_witnessed(cluster, kind, witness):
    """Append, and wait until a witness has been up for long enough to have heard of it."""

    def seconds_up():
        return next(row["state_s"] for row in cluster.status_of(witness)["nodes"] if row["name"] == witness.name)

    append(cluster, kind)
    until = seconds_up() + WITNESSED_S
    eventually(lambda: seconds_up() >= until, "the witness has heard of the appends")


def take_snapshot(cluster, node):
    cluster.signal(node, SIGSTOP)
    shutil.copytree(node.directory, node.directory.with_suffix(".snapshot"))
    cluster.signal(node, SIGCONT)


def put_back(cluster, node):
    cluster.kill(node)
    node.process = None
    shutil.rmtree(node.directory)
    node.directory.with_suffix(".snapshot").rename(node.directory)


def go_back(cluster, *nodes):
    append_witnessed(cluster, "Old", cluster.nodes[0])
    for node in nodes:
        take_snapshot(cluster, node)
    append_witnessed(cluster, "New", cluster.nodes[0])
    for node in nodes:
        put_back(cluster, node)


def test_one_node_rejoins_by_itself(cluster):
    n1, n2, _ = cluster.nodes
    before = cluster.status_of(n2)["node_id"]
    go_back(cluster, n2)

    cluster.start_node(n2)
    shows(n1, "status with one node outdated")

    assert "all is well" in run("wait", cluster, n1)
    assert stored(cluster) == ("Old", "New")
    assert cluster.status_of(n2)["node_id"] != before
    assert {path.name for path in n2.directory.iterdir()} == {"lock", "shard-0"}


def test_a_node_whose_data_is_behind_a_link_waits_and_says_why(cluster):
    n1, n2, _ = cluster.nodes
    go_back(cluster, n2)
    (n2.directory / "shard-0").symlink_to((n2.directory / "shard-0").rename(n2.directory.with_suffix(".disk")))

    cluster.start_node(n2)

    line = "shard-0 is a link: stop it, and start it with an empty directory"
    eventually(lambda: line in str(cluster.status_of(n1)["attention"]), f"the status says {line!r}")
    assert (n2.directory / "shard-0" / "data.mdb").is_file()


def test_most_nodes_are_recovered_with_every_event(cluster):
    n1, n2, n3 = cluster.nodes
    go_back(cluster, n2, n3)
    cluster.start_node(n2), cluster.start_node(n3)

    words = shows(n1, "status with most nodes outdated")
    cluster.stop()
    for node in cluster.nodes:
        run("recover", cluster, node, **words)
    cluster.serve()

    assert "all is well" in run("wait", cluster, n1)
    assert stored(cluster) == ("Old", "New")


def test_all_nodes_are_recovered_from_snapshots_of_different_moments(cluster):
    append(cluster, "Old")
    words = {"ID": cluster.status()["cluster_id"], "TIME": datetime.now(UTC).isoformat()}
    for node in cluster.nodes:
        take_snapshot(cluster, node)
        append_witnessed(cluster, f"After {node.name}", cluster.nodes[2])
    for node in cluster.nodes:
        put_back(cluster, node)
    cluster.start()
    eventually(lambda: "has gone back in time" in str(cluster.status()), "the older snapshots are noticed")

    cluster.stop()
    for node in cluster.nodes:
        run("recover", cluster, node, **words)
    cluster.serve()

    assert "all is well" in run("wait", cluster, cluster.nodes[0])
    assert stored(cluster) == ("Old", "After n1", "After n2")


def test_the_events_of_a_first_history_are_exported_and_the_second_goes_on(cluster):
    n1, n2, n3 = cluster.nodes
    n3.stop()
    go_back(cluster, n2)
    cluster.kill(n1)
    cluster.start_node(n2), cluster.start_node(n3)
    append(cluster, "Second")
    cluster.start_node(n1)

    words = shows(n3, "status with two histories")
    cluster.stop()
    ports = dict(zip(("7170", "7171", "7172"), count(free_port_base(1)), strict=False))
    start_alone = script("start alone", cluster, n1, **words, **ports)
    start_alone = start_alone.replace("rewind-node run", "exec rewind-node run")
    with subprocess.Popen(["/bin/bash", "-e", "-c", start_alone], env=shell_environment()) as alone:
        try:
            asking = ("--servers", f"127.0.0.1:{ports['7170']}", "status", "--wait")
            assert command(*asking).code == 0
            run("export", cluster, n1, **words, **ports)
        finally:
            alone.terminate()
    for node in cluster.nodes:
        run("recover without n1", cluster, node, **words)
    cluster.serve()

    exported = map(json.loads, (n1.directory.parent / "first-history.jsonl").read_text().splitlines())
    assert sorted(event["stream"] for event in exported if event.get("type") == "New") == STREAMS
    assert "all is well" in run("wait", cluster, n1)
    assert stored(cluster) == ("Old", "Second")
