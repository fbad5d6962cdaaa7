"""Securing a cluster, rotating its key, and undoing both: under load, and without a failed call."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from shutil import copy

import pytest
from real_nodes.cluster import WAIT_MAX_S
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from waiting import until

import rewind
from rewind import NewEvent

pytestmark = pytest.mark.processes

PACE_S = 0.01
STREAMS = 4
DROP_ALL = ("--all", "--drop-old")
RIGHTS = ("--append", "default", "--read", "default")


@contextmanager
def application(cluster, name, credentials):
    """Append and subscribe continuously. Yield a function that waits for progress; raise any call's error."""
    ending, written = threading.Event(), []
    with (
        rewind.connect(cluster.servers, credentials=credentials, timeout=WAIT_MAX_S) as store,
        ThreadPoolExecutor() as threads,
        store.subscribe(prefix=name) as events,
    ):

        def write():
            while not ending.wait(PACE_S):
                stream = f"{name}-{len(written) % STREAMS}"
                version = store.append(stream, NewEvent("Happened", b"")).version
                assert version == len(written) // STREAMS + 1
                written.append((stream, version))

        def go_on():
            goal = len(written) + STREAMS
            until(lambda: len(seen) >= goal or writing.done() or following.done(), "the application goes on")

        seen = []
        writing = threads.submit(write)
        following = threads.submit(lambda: [seen.append((event.stream, event.version)) for event in events])
        try:
            go_on()
            yield go_on
            go_on()
        finally:
            ending.set()
        writing.result()
        until(lambda: len(seen) >= len(written) or following.done(), "all is seen")
        assert sorted(seen) == sorted(written)
    following.result()


def gets_in(cluster, credentials):
    return command("--servers", cluster.servers, "--credentials", credentials, "--timeout", 60, "status").code == 0


def wait_for_security_line(cluster, text):
    """Wait for a line of the status and, as the guide asks, until all nodes have read the same key file."""
    until(lambda: text in (reported := cluster.security()) and "differs" not in reported, f"the status says: {text}")


def test_an_open_cluster_becomes_secure_and_open_again(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        cluster.more = []
        cluster.serve()
        with application(cluster, "plain", "") as go_on:
            cluster.roll(cluster.half_open, go_on)
            file = cluster.user("billing", *RIGHTS)
            wait_for_security_line(cluster, "clients have no credentials: ")

        with application(cluster, "billing", file) as go_on:
            cluster.roll(cluster.locked, go_on)
            cluster.wait_secure()
            wait_for_security_line(cluster, "files of billing still allow plain connections")
            assert not gets_in(cluster, "")

            cluster.roll(cluster.half_open, go_on)
            assert gets_in(cluster, "")
            assert "wants credentials" in command("--servers", cluster.nodes[0].peer_address, "status").err

            wait_for_security_line(cluster, "clients need no key at n1, n2, n3")
            cluster.admin("unsecure")
            cluster.roll(cluster.half_open, go_on)
            cluster.roll([], go_on)


def test_the_clusters_key_is_changed_and_each_step_taken_back(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with KeyedCluster(tmp_path) as cluster:
        cluster.serve().wait_secure()
        old_key, old_file = copy(cluster.key, tmp_path / "old.key"), cluster.user("billing", *RIGHTS)
        new_file = tmp_path / "billing.2.rewind"

        with application(cluster, "billing", old_file) as go_on:
            key_command(cluster.key, "--add")
            wait_for_security_line(cluster, "files of billing lack the new cluster key")
            key_command(cluster.key, "--cancel")
            until(lambda: cluster.security() == "", "all is as before")

            both = copy(key_command(cluster.key, "--add"), tmp_path / "both.key")
            wait_for_security_line(cluster, "rewind user renew billing")
            cluster.admin("user", "renew", "--all")
            wait_for_security_line(cluster, "restart the application with its renewed file")
            kept = command("--servers", cluster.servers, "--credentials", cluster.key, "user", "renew", *DROP_ALL)
            assert (kept.code, "kept the old keys of billing" in kept.err) == (1, True)
            key_command(cluster.key, "--swap")  # too early for the file in use, but its application learns the new key
            cluster.roll(cluster.locked, go_on)
            key_command(cluster.key, "--drop")
            until(lambda: not json.loads(cluster.admin("status", "--json"))["keys"]["rotation"], "it is over")
            assert [gets_in(cluster, each) for each in (old_key, old_file, new_file)] == [False, False, True]

            copy(both, cluster.key)
            wait_for_security_line(cluster, "restart n1, n2, n3")
            cluster.roll(cluster.locked, go_on)
            assert gets_in(cluster, old_key)

        until(lambda: "restart the application" not in cluster.security(), "the old key is not in use")
        drop = ("--servers", cluster.servers, "--credentials", cluster.key, "user", "renew", *DROP_ALL)
        until(lambda: command(*drop).code == 0, "the controller, too, has heard that it is not in use")
        wait_for_security_line(cluster, "run `rewind-node key FILE --swap`")
