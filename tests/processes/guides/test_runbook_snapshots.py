"""The runbook's "A machine was put back to a snapshot" on real nodes, with its commands run as they are written."""

import json
import re
import shutil
import subprocess
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from itertools import count

import pytest
from manual import block, holds
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.guides import shell_environment
from real_nodes.keyed_cluster import command
from real_nodes.runbook import STREAMS, append, give_up_data, put_back, run, script, stored, take_snapshot
from real_nodes.shell import run_script
from waiting import until

from rewind_cluster.entry import RECORDS, Entry
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

WITNESSED_S = 4  # the two seconds of the guarantee, on a busy machine
OUTPUT = {
    "status with one node outdated": [
        (
            "attention: node n2: its data directory has gone back in time, as … has seen; it keeps its data until "
            "every partition has a majority without it, whose leader has all its events, and then rejoins; …"
        ),
        "attention: node n2 at … is outdated",
    ],
    "status with most nodes outdated": [
        (
            "attention: node n2: its data directory has gone back in time, … if this lasts while all nodes are up, "
            "keep all disks, … with --cluster … --snapshot-time …"
        ),
        "attention: partition 1 has no leader: it accepts no appends until a majority of its replicas is up",
    ],
    "status with two histories": [
        (
            "attention: node n1: its log has diverged from the leader's in partition … at entry …: acknowledged "
            "events may exist only here; keep all disks, …"
        ),
        (
            "attention: node n2: its data directory has gone back in time, as n1 has seen, and it has taken part "
            "since, so acknowledged events may be lost: …"
        ),
    ],
}


def shows(node, title):
    """Wait until a node's status has some lines of `OUTPUT`, and return the `ID` and the earliest `TIME` in it."""
    lines, seen = OUTPUT[title], [""]

    def has_lines():
        seen[0] = " ".join(command("--servers", node.address, "--timeout", 5, "status").out.split())
        return all(holds(seen[0], line) for line in lines)

    until(has_lines, f"the status shows {lines}")
    return named_values(seen[0])


def named_values(text):
    ids, times = zip(*re.findall(r"--cluster (\w+) --snapshot-time (\S+)", text), strict=True)
    return {"ID": ids[0], "TIME": min(times)}


def append_witnessed(cluster, kind, witness):
    """Append, and wait until a witness has been up for long enough to have heard of it."""

    def seconds_up():
        return next(row["state_s"] for row in cluster.status_of(witness)["nodes"] if row["name"] == witness.name)

    append(cluster, kind)
    goal_s = seconds_up() + WITNESSED_S
    until(lambda: seconds_up() >= goal_s, "the witness has heard of the appends")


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

    assert "all is well" in run("reverted-wait", cluster, n1)
    assert stored(cluster) == ("Old", "New")
    assert cluster.status_of(n2)["node_id"] != before
    assert {path.name for path in n2.directory.iterdir()} == {"lock", "shard-0"}


def test_a_node_whose_data_is_behind_a_link_says_so_and_is_given_up(cluster):
    n1, n2, _ = cluster.nodes
    go_back(cluster, n2)
    (n2.directory / "shard-0").symlink_to((n2.directory / "shard-0").rename(n2.directory.with_suffix(".disk")))

    cluster.start_node(n2)

    line = 'shard-0 is a link: see "A node has lost its data" in the runbook'
    until(lambda: line in str(cluster.status_of(n1)["attention"]), f"the status says {line!r}")
    assert (n2.directory / "shard-0" / "data.mdb").is_file()
    give_up_data(cluster, n2)
    assert stored(cluster) == ("Old", "New")


@pytest.mark.parametrize("title", ["reverted-recover", "reverted-start-alone"])
def test_a_step_that_finds_the_copy_of_an_earlier_incident_changes_nothing(tmp_path, title):
    folders = [tmp_path / name for name in ("rewind", "rewind/shard-0", "rewind-kept")]
    for folder in folders:
        folder.mkdir()

    with pytest.raises(subprocess.CalledProcessError):
        run_script(block(title).replace("/var/lib", str(tmp_path)))

    assert sorted(tmp_path.rglob("*")) == folders


def test_most_nodes_are_recovered_with_every_event(cluster):
    n1, n2, n3 = cluster.nodes
    go_back(cluster, n2, n3)
    cluster.start_node(n2), cluster.start_node(n3)

    words = shows(n1, "status with most nodes outdated")
    cluster.stop()
    for node in cluster.nodes:
        run("reverted-recover", cluster, node, **words)
    cluster.serve()

    assert "all is well" in run("reverted-wait", cluster, n1)
    assert stored(cluster) == ("Old", "New")


@pytest.mark.parametrize("first", [1, 0], ids=["most nodes", "all nodes"])
def test_a_revert_is_undone_with_all_newer_disks_together(cluster, first):
    reverted = cluster.nodes[first:]
    go_back(cluster, *reverted)
    cluster.start()
    if first:
        shows(cluster.nodes[0], "status with most nodes outdated")
    else:
        cluster.wait_serving()

    cluster.stop()
    for node in reverted:
        node.directory.rename(node.directory.with_suffix(".snapshot"))
        node.directory.with_suffix(".newer").rename(node.directory)
    cluster.start()

    assert "all is well" in run("reverted-wait", cluster, cluster.nodes[0])
    assert stored(cluster) == ("Old", "New")


def test_snapshots_at_new_addresses_name_the_values_for_a_recovery_without_a_lost_node(cluster, make_cluster):
    n1, n2, n3 = cluster.nodes
    go_back(cluster, n2)
    cluster.stop()
    shutil.rmtree(n3.directory)
    moved = make_cluster(2)  # It has the same directories, other addresses, and n3 is not among its seeds.

    moved.start()
    assert moved.nodes[1].process.wait(WAIT_MAX_S) == 4
    words = named_values(moved.nodes[1].last_log_line())
    moved.stop()
    for node in n1, n2:
        run_script(script("reverted-recover", moved, node, **words).rstrip() + " --lost n3")
    moved.serve()

    assert stored(moved) == ("Old", "New")


def test_all_nodes_are_recovered_from_snapshots_of_different_moments(cluster):
    append(cluster, "Old")
    words = {"ID": cluster.status()["cluster_id"], "TIME": datetime.now(UTC).isoformat()}
    for node in cluster.nodes:
        take_snapshot(cluster, node)
        append_witnessed(cluster, f"After {node.name}", cluster.nodes[2])
    for node in cluster.nodes:
        put_back(cluster, node)
    cluster.start()
    until(lambda: "has gone back in time" in str(cluster.status()), "the older snapshots are noticed")

    cluster.stop()
    for node in cluster.nodes:
        run("reverted-recover", cluster, node, **words)
    cluster.serve()

    assert "all is well" in run("reverted-wait", cluster, cluster.nodes[0])
    assert stored(cluster) == ("Old", "After n1", "After n2")


def a_holder_returns(cluster):
    n1, n2, n3 = cluster.nodes
    n3.stop()
    go_back(cluster, n2)
    cluster.kill(n1)
    cluster.start_node(n2), cluster.start_node(n3)
    append(cluster, "Second")
    cluster.start_node(n1)

    return shows(n3, "status with two histories")


def test_a_cluster_whose_holder_is_lost_is_recovered_with_the_second_history(cluster):
    n1, n2, n3 = cluster.nodes
    words = a_holder_returns(cluster)
    cluster.stop()
    shutil.rmtree(n1.directory)

    for node in n2, n3:
        run_script(script("reverted-recover", cluster, node, **words).rstrip() + " --lost n1")
    cluster.nodes.remove(n1)  # which takes it out of the seeds
    cluster.serve()

    assert stored(cluster) == ("Old", "Second")


def a_newer_disk_is_put_in(cluster):
    """Let all nodes go back and run on, and then give n1 its newer disk. All stop, so none is known to diverge."""
    n1, _, n3 = cluster.nodes
    go_back(cluster, *cluster.nodes)
    append_witnessed(cluster.serve(), "Second", n3)
    n1.stop()
    shutil.rmtree(n1.directory)
    n1.directory.with_suffix(".newer").rename(n1.directory)
    cluster.start_node(n1)
    until(
        lambda: str((cluster.status_of(n3) or {}).get("attention")).count("--snapshot-time") >= 3,
        "all nodes are outdated",
    )
    return named_values(" ".join(cluster.status_of(n3)["attention"]))


@contextmanager
def started_alone(cluster, node, words, log=None):
    """Run a diverged node alone, and yield the ports that it has in place of the runbook's."""
    ports = dict(zip(("7170", "7171", "7172"), count(free_port_base(1)), strict=False))
    start_alone = script("reverted-start-alone", cluster, node, **words, **ports)
    start_alone = start_alone.replace("rewind-node run", "exec rewind-node run")
    with subprocess.Popen(["/bin/bash", "-e", "-c", start_alone], env=shell_environment(), stderr=log) as alone:
        try:
            yield ports
        finally:
            alone.terminate()


@pytest.mark.parametrize("begin", [a_holder_returns, a_newer_disk_is_put_in])
def test_the_events_of_a_first_history_are_exported_and_the_second_goes_on(cluster, begin):
    n1 = cluster.nodes[0]
    words = begin(cluster)

    cluster.stop()
    with started_alone(cluster, n1, words) as ports:
        assert command("--servers", f"127.0.0.1:{ports['7170']}", "status", "--wait").code == 0
        run("reverted-export", cluster, n1, **words, **ports)
    for node in cluster.nodes:
        run("reverted-recover-without-n1", cluster, node, **words)
    cluster.serve()

    exported = map(json.loads, (n1.directory.parent / "first-history.jsonl").read_text().splitlines())
    assert sorted(event["stream"] for event in exported if event.get("type") == "New") == STREAMS
    assert "all is well" in run("reverted-wait", cluster, n1)
    assert stored(cluster) == ("Old", "Second")


def join_histories(node, other, partition):
    """Continue a log with a gap and another node's last append, as a leader of the same term would.

    Real elections cannot be made to repeat a term. The simulator gets there by itself, in `test_reverted_disks.py`.
    """

    def entries(store):
        return [Entry.decode(data) for data in store.scan_entries(partition, 1, store.last_index(partition))]

    with closing(DataDirectory.open(other.directory)) as directory:
        *_, second = (entry for entry in entries(directory.store) if entry.event_count)
    with closing(DataDirectory.open(node.directory)) as directory:
        last = entries(directory.store)[-1]
        removed = Entry.build(RECORDS, last.term, last.index + 1, last.last_timestamp + 1, last.digest)
        gap = removed.as_gap(removed.index, last.digest, horizon=removed.index + 2)
        events = {name: getattr(second, name) for name in ("context", "first_position", "event_count")}
        rest = Entry.build(
            RECORDS, gap.term, gap.index + 1, gap.timestamp + 1, gap.digest, bytes(second.body), **events
        )
        horizon = Entry.build(RECORDS, rest.term, gap.horizon, rest.last_timestamp + 1, rest.digest)
        directory.store.append_entries(partition, [gap, rest, horizon])
        directory.store.commit()


def test_a_first_history_that_cannot_be_served_is_dumped_and_the_second_goes_on(cluster, tmp_path):
    n1, _, n3 = cluster.nodes
    dump = block("reverted-dump").strip()
    words = a_holder_returns(cluster)
    cluster.stop()
    join_histories(n1, n3, partition=1)

    with (log := tmp_path / "alone.log").open("wb") as file, started_alone(cluster, n1, words, file):
        until(lambda: log.read_bytes().count(b"damaged and under quarantine") > 1, "the quarantine is repeated")
    lines = run_script(dump.replace("/var/lib/rewind", str(n1.directory))).splitlines()
    for node in cluster.nodes:
        run("reverted-recover-without-n1", cluster, node, **words)
    cluster.serve()

    appends = [each for line in lines for each in json.loads(line).get("appends", ())]
    assert sorted(each["stream"] for each in appends if each["events"][0]["type"] == "New") == STREAMS
    assert "all is well" in run("reverted-wait", cluster, n1)
    assert stored(cluster) == ("Old", "Second")
