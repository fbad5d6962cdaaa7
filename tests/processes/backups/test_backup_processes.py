"""`rewind backup run` with real nodes: killed runs, runs at once, `--every`, permissions, and a rollback."""

import json
import os
import random
import shutil
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import contextmanager
from datetime import datetime

import pytest
from long_runs import scaled
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from waiting import until

import rewind
from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.urls import open_repository
from rewind_cluster.clock import microseconds
from rewind_cluster.util.formatting import EPOCH, MICROSECOND
from rewind_node.testing import MemoryCluster
from rewind_node.tools.local.parent_death import dying_with_this_process

pytestmark = pytest.mark.processes

KILLS = scaled(6)


@pytest.fixture
def repository(tmp_path):
    (path := tmp_path / "backups").mkdir()
    return path


def backup(cluster, *words, credentials=""):
    return command("--servers", cluster.servers, "--credentials", credentials, "--timeout", 60, "backup", *words)


@contextmanager
def repeating(cluster, repository, output, *flags):
    """Run `backup run --every 1s` as a process, which appends its lines to `output`."""
    program = [sys.executable, "-m", "rewind", "--json", "--servers", cluster.servers, "--timeout", "2"]
    words = dying_with_this_process([*program, "backup", "run", str(repository), "--every", "1s", *flags])
    with output.open("ab") as out, output.with_suffix(".err").open("ab") as err:
        process = subprocess.Popen(words, stdout=out, stderr=err)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def restart(cluster):
    for node in cluster.nodes:
        cluster.start_node(node)
    cluster.wait_serving()


def points_in(output):
    return [json.loads(line) for line in output.read_text().split("\n")[:-1]]


@contextmanager
def appending(cluster):
    """Append until the block ends, and yield the timestamps of the acknowledged events."""
    timestamps, stop = [], threading.Event()

    def append():
        with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
            while not stop.wait(0.01):
                event = rewind.NewEvent("Happened", os.urandom(2000))
                timestamps.append(store.append(f"stream-{len(timestamps) % 20}", event).timestamp)

    thread = threading.Thread(target=append)
    thread.start()
    try:
        yield timestamps
    finally:
        stop.set()
        thread.join()


def assert_restorable(repository, points, timestamps):
    """Assert that the files up to each recovery point hold exactly the events that are stamped up to it."""
    opened = open_repository(str(repository))
    chains = chains_in(opened.list_files())
    for point in points:
        until_us = (datetime.fromisoformat(point["until"]) - EPOCH) // MICROSECOND
        path = next(chain.path_to(file) for chain in chains[::-1] for file in chain.points_covering(until_us))
        stored = []
        for name in path:
            file = BackupFile(opened, name, ())
            for _, entries in file.read_blocks(file.table.blocks):
                stored += [entry.timestamp for entry in entries if entry.event_count]
        assert {each for each in stored if microseconds(each) <= until_us} == {
            each for each in timestamps if microseconds(each) <= until_us
        }


@pytest.mark.timeout(900 + 10 * KILLS)
def test_two_runs_at_once_that_are_killed_lose_no_reported_recovery_point(cluster, repository, tmp_path):
    outputs, chance = [tmp_path / "steady.jsonl", tmp_path / "killed.jsonl"], random.Random(1)

    with appending(cluster) as timestamps, repeating(cluster, repository, outputs[0], "--keep", "0s"):
        for number in range(KILLS):
            before = set(repository.glob("*/*"))
            with repeating(cluster, repository, outputs[1], "--full", "--keep", "0s"):
                # A new folder shows that it is writing. The steps that follow take some tens of milliseconds.
                until(lambda before=before: set(repository.glob("*/*")) - before, "a new chain is written")
                time.sleep(chance.choice((0.01, 0.1)) * chance.random())
            if number % 6 == 2:
                cluster.kill(node := cluster.leader(1))
                cluster.start_node(node)
        count = len(points_in(outputs[0]))
        until(lambda: len(points_in(outputs[0])) > count + 1, "the other run goes on")

    assert_restorable(repository, [point for output in outputs for point in points_in(output)], timestamps)
    assert backup(cluster, "run", repository, "--keep", "0s").code == 0
    assert backup(cluster, "verify", repository).code == 0


def test_every_outlasts_failures_and_the_age_survives_a_restart_of_all_nodes(cluster, repository, tmp_path):
    output, away = tmp_path / "points.jsonl", tmp_path / "unmounted"
    errors = output.with_suffix(".err")

    with repeating(cluster, repository, output) as process:
        until(lambda: points_in(output), "there is a recovery point")
        repository.rename(away)
        until(lambda: "not an existing directory" in errors.read_text(), "the failure is logged")
        cluster.kill_all()
        until(lambda: "no answer" in errors.read_text(), "the next failure is logged")
        reported = points_in(output)
        restart(cluster)
        status = json.loads(command("--servers", cluster.servers, "--json", "status").out)
        until(lambda: b"\nrewind_backup_age_seconds " in metrics_of(cluster.nodes[0]), "the metric is served")
        away.rename(repository)
        until(lambda: len(points_in(output)) > len(reported), "there is another recovery point")
        process.terminate()

        assert process.wait(WAIT_MAX_S) == 0
    assert status["backup"]["until"] == reported[-1]["until"]
    assert "Traceback" not in errors.read_text()


def metrics_of(node):
    with urllib.request.urlopen(f"http://{node.http_address}/metrics", timeout=WAIT_MAX_S) as response:
        return response.read()


def test_after_a_rollback_of_all_disks_a_full_backup_fails_and_deletes_nothing(make_cluster, repository, tmp_path):
    cluster = make_cluster(nodes=1, partitions=1).serve()
    (node,) = cluster.nodes

    def append(count):
        with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
            for _ in range(count):
                store.append("order-1", rewind.NewEvent("Happened", b""))

    cluster.terminate(node)
    shutil.copytree(node.directory, tmp_path / "snapshot")
    restart(cluster)
    append(10)
    assert backup(cluster, "run", repository).code == 0
    before = set(repository.rglob("*"))
    cluster.terminate(node)
    shutil.rmtree(node.directory)
    shutil.copytree(tmp_path / "snapshot", node.directory)
    restart(cluster)

    for evidence in ("ends at entry", "differs"):
        result = backup(cluster, "run", repository, "--full", "--keep", "0s")
        append(15)

        assert (result.code, result.out, set(repository.rglob("*"))) == (1, "", before)
        (line,) = result.err.splitlines()
        assert all(words in line for words in ("rolled back", evidence, "only copy", "recovery.md"))


def test_a_bucket_is_continued_verified_and_pruned(s3):
    with MemoryCluster(partitions=2) as node, rewind.connect(node.url) as store:

        def lines(*words):
            store.append("order-1", rewind.NewEvent("Happened", b""))
            result = command("--servers", node.url, "--timeout", 60, "--json", "backup", *words)
            assert (result.code, result.err) == (0, "")
            return list(map(json.loads, result.out.splitlines()))

        [full], [increment], [verdict] = lines("run", s3), lines("run", s3), lines("verify", s3)
        [replacement], [chain] = lines("run", s3, "--full", "--keep", "0s"), lines("list", s3)

    assert (full["events"], increment["events"], increment["chain"], verdict["events"]) == (1, 1, full["chain"], 2)
    assert (replacement["pruned"], chain["chain"], chain["events"]) == ([full["chain"]], replacement["chain"], 4)


def test_the_permission_backup_allows_an_encrypted_backup_and_nothing_else(repository, tmp_path):
    with KeyedCluster(tmp_path, nodes=1) as cluster:
        cluster.serve().wait_secure()
        cluster.admin("append", "confidential", "--type", "confidential", "--data", "confidential")
        archiver, reader = cluster.user("archiver", "--backup"), cluster.user("reader", "--read", "*")
        key = ("--backup-key", key_command(tmp_path / "backup.key"))

        denied = backup(cluster, "run", repository, *key, credentials=reader)
        keyless = backup(cluster, "run", repository, credentials=archiver)
        assert list(repository.iterdir()) == []
        allowed = backup(cluster, "run", repository, *key, "--json", credentials=archiver)
        with pytest.raises(rewind.AccessDenied):
            rewind.connect(cluster.url, credentials=str(archiver))

    assert (denied.code, keyless.code, json.loads(allowed.out)["events"]) == (1, 2, 1)
    assert "rewind user grant reader --backup" in denied.err
    assert not any(b"confidential" in file.read_bytes() for file in repository.glob("*/*/*"))
