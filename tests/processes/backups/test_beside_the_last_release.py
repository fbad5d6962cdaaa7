"""A standby and a backup of the last release go on under this one, and its nodes read what a recovery logs."""

import json
import subprocess
from contextlib import contextmanager, suppress

import pytest
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import command
from real_nodes.last_release import last_release
from waiting import until

import rewind
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = [pytest.mark.processes, pytest.mark.root]

SECRET = b"an-erased-address"


def must(cluster, *words):
    done = command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, *words)
    assert done.code == 0, done
    return done.out


def has_secret(directory):
    with suppress(FileNotFoundError):  # A defragmentation has just replaced a file.
        return any(SECRET in file.read_bytes() for file in directory.rglob("*") if file.is_file())
    return True


def test_a_standby_and_a_backup_go_on_and_lose_the_erased_data(make_cluster, tmp_path):
    old_node = last_release(tmp_path / "release")
    old, new = make_cluster(1, 2, "old", program=old_node).serve(), make_cluster(1, 2, "new")
    (repository := tmp_path / "repository").mkdir()
    standby = new.nodes[0].directory
    backup = ["--servers", old.servers, "--json", "backup", "run", str(repository)]

    @contextmanager
    def following(program):
        words = [*program, "restore", repository, "--data-dir", standby, "--follow"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert "Restored" in process.stdout.readline()
                yield
            finally:
                process.kill()

    must(old, "settings", "defrag-every", "1s")
    with rewind.connect(old.url, timeout=WAIT_MAX_S) as store:
        store.append("person", rewind.NewEvent("Registered", SECRET))
        first = json.loads(subprocess.check_output([*old_node[:-1], "rewind", *backup]))
        store.erase("person", versions=[1])
        must(old, "deletions", "--wait")
        subprocess.check_output([*old_node[:-1], "rewind", *backup])
        with following(old_node):
            assert has_secret(standby)

        with following(PROGRAM):
            until(lambda: not has_secret(standby))

        store.append("order", rewind.NewEvent("Placed", b"{}"))
    last = json.loads(command(*backup).out)
    with following(old_node):
        assert (last["chain"], last["full"]) == (first["chain"], False)
    subprocess.run([*PROGRAM, "restore", repository, "--data-dir", standby], check=True, capture_output=True)
    with rewind.connect(new.serve().url, timeout=WAIT_MAX_S) as store:
        events = sorted((event.type, event.erased) for event in store.read_all())
    assert events == [("$erased", False), ("Placed", False), ("Registered", True)]


def test_a_recovered_cluster_goes_back_to_the_last_release_and_comes_again(make_cluster, tmp_path):
    def is_only_paused():
        return ["paused" in line for line in cluster.status()["attention"]] == [True]

    cluster = make_cluster(1, 1).serve()
    must(cluster, "context", "retention", "default", "--max-events", "5", "--yes")
    must(cluster, "group", "reset", "booking", "--to", "start")
    recover = ["recover", "--data-dir", cluster.nodes[0].directory, "--cluster", cluster.status()["cluster_id"]]
    cluster.stop()
    subprocess.run([*PROGRAM, *recover, "--verify"], check=True, capture_output=True)
    must(cluster.serve(), "confirm", "reactors")
    cluster.stop()

    cluster._program = last_release(tmp_path / "release")
    cluster.serve()
    until(is_only_paused)
    cluster.stop()
    cluster._program = PROGRAM
    cluster.serve()

    until(is_only_paused)
    must(cluster, "context", "retention", "default", "--max-age", "never", "--max-events", "never")
    assert "all is well" in must(cluster, "status", "--wait")
