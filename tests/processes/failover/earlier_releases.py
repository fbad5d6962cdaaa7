"""Rolling upgrades from real nodes of each earlier release, under load. `tox -e upgrade-from-all` runs them."""

import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import pytest
from real_nodes.keyed_cluster import command
from real_nodes.releases import RELEASES, install
from waiting import until

import rewind
from rewind import Condition, Match, NewEvent
from rewind_cluster import feature_levels

pytestmark = pytest.mark.processes

PLAIN_VALUES = [["seat:0"], "text", [1], {"a": None}]
NEW_NODE = """
from rewind_node import cli
from rewind_node.placement import controller
controller.LEVEL_INCREASE_DELAY_US = 1_000_000
cli.main()
"""
OLD_READER = """
import rewind, sys
with rewind.connect(sys.argv[1], context="seats") as store:
    print(*[event.metadata["$tags"][0] for event in store.read_all(types=["Booked"])])
"""


# It needs only what the first release had. It writes until its input is closed, and then checks all its streams.
WRITER = """
import itertools, select, sys
import rewind

url, name = sys.argv[1:]
with rewind.connect(url, timeout=60) as store:
    for count in itertools.count():
        if select.select([sys.stdin], [], [], 0.02)[0]:
            break
        store.append(f"{name}-{count % 8}", rewind.NewEvent("Noted", b"%d" % count), expected=count // 8)
        print(count, flush=True)
    found = [int(event.data) for number in range(8) for event in store.read(f"{name}-{number}")]
    assert sorted(found) == list(range(count))
"""


@pytest.mark.parametrize("version", RELEASES)
def test_a_release_is_upgraded_node_by_node_while_its_client_and_ours_write(make_cluster, tmp_path, version):
    pythons = {"old": install(version, tmp_path / "release"), "new": sys.executable}
    program, repository = [pythons["old"], "-P", "-m", "rewind_node"], tmp_path / "repository"
    cluster, has_backups = make_cluster(program=program).serve(), version not in ("0.1.0", "0.2.0")

    def acknowledged():
        assert [each.poll() for each in writers] == [None, None]
        return [(tmp_path / name).read_text().count("\n") for name in pythons]

    def wait_for_more():
        before = acknowledged()
        until(lambda: all(now >= then + 24 for now, then in zip(acknowledged(), before, strict=True)))

    with ExitStack() as stack:
        writers = []
        for name, python in pythons.items():
            output, words = stack.enter_context((tmp_path / name).open("w")), ["-P", "-c", WRITER, cluster.url, name]
            writers.append(
                stack.enter_context(subprocess.Popen([python, *words], stdin=subprocess.PIPE, stdout=output))
            )
        wait_for_more()
        in_backup = sum(acknowledged())
        if has_backups:
            repository.mkdir()
            old_command = [pythons["old"], "-P", "-m", "rewind", "--servers", cluster.servers]
            subprocess.run([*old_command, "backup", "run", repository], check=True)
        program[:] = [sys.executable, "-P", "-c", NEW_NODE]
        # The new version must also replay the journal that a crash leaves.
        for node, stop in zip(cluster.nodes, (cluster.terminate, cluster.kill, cluster.terminate), strict=True):
            stop(node)
            cluster.start_node(node)
            cluster.wait_serving()
            wait_for_more()
        until(lambda: cluster.status()["level"] == feature_levels.PROGRAM)
        wait_for_more()

    assert [each.returncode for each in writers] == [0, 0]
    assert command("--servers", cluster.servers, "--timeout", 60, "status", "--wait").code == 0
    if has_backups:
        copy = make_cluster(nodes=1, name="restored")
        subprocess.run([*program, "restore", repository, "--data-dir", copy.nodes[0].directory], check=True)
        with rewind.connect(copy.serve().url, timeout=60) as store:
            assert sum(1 for _ in store.read_all()) >= in_backup


def write(url, outcomes, stop):
    """Append plain events with the key `$tags`, and try to book each seat three times."""
    with rewind.connect(url, context="seats", timeout=60) as store:
        for number in count():
            if stop.wait(0.005):
                return
            store.append("plain", NewEvent("Plain", b"", metadata={"$tags": PLAIN_VALUES[number % len(PLAIN_VALUES)]}))
            outcomes["plain"] += 1
            seat = [f"seat:{number // 3}"]
            try:
                store.append("bookings", NewEvent("Booked", b"", tags=seat), condition=Condition(Match(tags=seat)))
                outcomes["booked"] += 1
            except (rewind.InvalidArgument, rewind.ConditionFailed, rewind.OutcomeUnknown) as error:
                outcomes[type(error).__name__] += 1


def test_an_upgrade_to_tags_leaves_no_condition_unchecked_and_no_tag_unindexed(make_cluster, tmp_path):
    old_python = install("0.3.0", tmp_path / "release")
    old, new = [old_python, "-P", "-m", "rewind_node"], [sys.executable, "-P", "-c", NEW_NODE]
    program = list(old)
    cluster, outcomes, stop = make_cluster(program=program).serve(), Counter(), threading.Event()

    def wait_for_more(outcome):
        wanted = outcomes[outcome] + 20
        until(lambda: outcomes[outcome] >= wanted or (writer.done() and writer.result()), f"more of {outcome}")

    def restart(node, version):
        node.stop()
        program[:] = version
        cluster.start_node(node)

    assert command("--servers", cluster.servers, "context", "create", "seats", "--ordered").code == 0
    assert command("--servers", cluster.servers, "settings", "hold-level", "yes").code == 0
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write, cluster.servers, outcomes, stop)
        try:
            for version in (new, old, new):
                for node in cluster.nodes:
                    wait_for_more("InvalidArgument")
                    restart(node, version)
                    cluster.wait_serving()
            assert outcomes["booked"] == outcomes["ConditionFailed"] == 0
            assert command("--servers", cluster.servers, "settings", "hold-level", "no").code == 0
            for node in cluster.nodes:
                wait_for_more("booked")
                restart(node, new)
                cluster.wait_serving()
        finally:
            stop.set()
        writer.result()

    with rewind.connect(cluster.servers, context="seats", timeout=60) as store:
        booked = list(store.read("bookings"))
        assert (len(booked), store.version("plain")) == (outcomes["booked"], outcomes["plain"])
        assert [list(store.read_all(tags=event.tags)) for event in booked] == [[event] for event in booked]
        assert not list(store.read_all(tags=["seat:0"]))
    read = subprocess.check_output([old_python, "-P", "-c", OLD_READER, cluster.servers], text=True)
    assert read.split() == [event.tags[0] for event in booked]
    restart(cluster.nodes[0], old)
    assert cluster.nodes[0].process.wait(60) == 6  # The data format is too new for it.
