"""A rolling upgrade from real nodes of 0.3.0, under load. `tox -e upgrade-to-tags` runs it.

The variable `OLD_PYTHON` names the interpreter of an installation of 0.3.0 with the extra `node`.
"""

import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind import Condition, Match, NewEvent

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


def test_no_condition_goes_unchecked_and_no_tag_unindexed(make_cluster):
    old_python = os.environ["OLD_PYTHON"]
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
