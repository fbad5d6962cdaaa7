"""A rolling upgrade from real nodes of the last release, while its client writes.

`tox -e upgrade` installs that release from the Git history, and names its interpreter in the variable `OLD_PYTHON`.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from subprocess import PIPE

import pytest
from fork_server import python_with
from real_nodes.keyed_cluster import command
from real_nodes.runbook import put_back, take_snapshot
from waiting import until

import rewind
from rewind_cluster import feature_levels

pytestmark = pytest.mark.processes

PLACED, ERASED = b'{"name":"Ada","cents":990}', b'{"cents":990}'
NEW_NODE = """
from rewind_node import cli
from rewind_node.placement import controller
controller.LEVEL_INCREASE_DELAY_US = 1_000_000
cli.main()
"""
# It writes until its input is closed, and prints each acknowledged event. All writers race for the same seats.
WRITER = """
import itertools, select, sys
import rewind
from rewind import Condition, Match, NewEvent

servers, name = sys.argv[1:]
with rewind.connect(servers, timeout=60) as store, rewind.connect(servers, context="seats", timeout=60) as seats:
    for number in itertools.count():
        if select.select([sys.stdin], [], [], 0.1)[0]:
            break
        stream = f"{name}-{number % 4}"
        result = store.append(stream, NewEvent("Noted", b"%d" % number), expected=number // 4)
        print("default", stream, result.version, result.position, number, flush=True)
        tags = [f"seat:{seats.version('bookings')}"]
        try:
            booked = NewEvent("Booked", name.encode(), tags=tags)
            result = seats.append("bookings", booked, condition=Condition(Match(tags=tags)))
        except rewind.ConditionFailed:
            continue
        print("seats", "bookings", result.version, result.position, name, flush=True)
"""
READER = """
import sys
import rewind

for context in ("default", "seats"):
    with rewind.connect(sys.argv[1], context=context, timeout=60) as store:
        for event in store.read_all():
            print(context, event.stream, event.version, event.position, event.data.decode())
"""
# It reads with a subscription and a group until both have all events up to an `End`, and prints their counts.
FOLLOWER = """
import sys
import rewind

with rewind.connect(sys.argv[1], timeout=60) as store, store.subscribe() as feed, store.group(sys.argv[2]) as group:
    followed, consumed, count = [], set(), None
    while count is None or min(len(followed), len(consumed)) < count:
        events = feed.poll(100, 0.05)
        followed += events
        for delivery in group.poll(100, 0.05):
            consumed.add(delivery.event.id)
            delivery.ack()
        if any(event.type == "End" for event in events):
            count = len(list(store.read_all()))
    print(len(followed), len(consumed))
"""


class Writers(ExitStack):
    """A writing process for each interpreter. Leaving the block stops them."""

    def __init__(self, servers, directory, **pythons):
        super().__init__()
        self._processes = {}
        for name, python in pythons.items():
            with (directory / name).open("w") as output:
                process = subprocess.Popen(
                    [python, "-P", "-c", WRITER, servers, name], stdin=subprocess.PIPE, stdout=output
                )
            self._processes[directory / name] = self.enter_context(process)

    def acknowledged(self):
        """Return a line for each acknowledged event. No writer may have failed."""
        assert not any(process.poll() for process in self._processes.values())
        return [line for path in self._processes for line in path.read_text().split("\n")[:-1]]

    def wait_for_more(self):
        """Wait until each writer has written to all its streams again."""
        wanted = {path: path.read_text().count("default") + 4 for path in self._processes}
        until(
            lambda: self.acknowledged() and all(path.read_text().count("default") >= wanted[path] for path in wanted),
            "all writers have written more",
        )


def stored(cluster, python=sys.executable):
    """Return a line for each event, as an interpreter's client reads it."""
    return sorted(subprocess.check_output([python, "-P", "-c", READER, cluster.servers], text=True).splitlines())


def check_seats(cluster):
    """Check that each seat is booked once, and that the index finds the events."""
    with rewind.connect(cluster.servers, context="seats", timeout=60) as store:
        booked = list(store.read("bookings"))
        assert 0 < len(booked) == len({event.tags for event in booked})
        for event in booked[:: 1 + len(booked) // 20]:
            assert list(store.read_all(tags=event.tags)) == [event]


def erase_name(cluster):
    """Erase a field of a new event, in a context of its own. Return the data that is left."""
    with rewind.connect(cluster.servers, timeout=60) as admin:
        store = admin.with_context(admin.create_context("people").name)
        version = store.append("person", rewind.NewEvent("Placed", PLACED)).version
        store.truncate_stream("person", version)  # The old version must read the deletions that the new one stores.
        store.erase_fields("person", [version], ["name"])
        return next(store.read("person", after=None)).data


def restored(cluster, repository):
    """Restore a repository into a new cluster of one node, and start it."""
    assert command("backup", "verify", repository).code == 0
    program = [sys.executable, "-P", "-m", "rewind_node", "restore", repository]
    subprocess.run([*program, "--data-dir", cluster.nodes[0].directory], check=True)
    return cluster.serve()


def test_the_last_release_is_upgraded_node_by_node_and_its_data_and_backup_open(make_cluster, tmp_path):
    old_python, repository = os.environ["OLD_PYTHON"], tmp_path / "repository"
    old, new = [old_python, "-P", "-m", "rewind_node"], [*python_with("rewind_node"), "-c", NEW_NODE]
    program = list(old)
    cluster = make_cluster(program=program).serve()
    old_level, (first, second, third) = cluster.status()["level"], cluster.nodes
    repository.mkdir()
    (tmp_path / "by old client").mkdir()

    def old_command(*words):
        rewind_command = [old_python, "-P", "-c", "from rewind.cli import main; main()"]
        subprocess.run([*rewind_command, "--servers", cluster.servers, "--timeout", "60", *words], check=True)

    def restart(node, version):
        node.stop()
        program[:] = version
        cluster.start_node(node)
        cluster.wait_serving()
        writers.wait_for_more()
        return erase_name(cluster)

    old_command("context", "create", "seats", "--ordered")
    old_command("settings", "hold-level", "yes")
    with Writers(cluster.servers, tmp_path, old=old_python, new=sys.executable) as writers:
        writers.wait_for_more()
        before_backup = writers.acknowledged()
        old_command("backup", "run", repository)
        assert erase_name(cluster) == restart(first, new) == ERASED
        third.process.kill()  # The new version must also replay the journal that a crash leaves.
        third.process.wait()
        for node, version in ((third, new), (second, new), (first, old), (first, new)):
            assert restart(node, version) == ERASED
        assert cluster.status()["level"] == old_level
        old_command("settings", "hold-level", "no")
        until(lambda: cluster.status()["level"] == feature_levels.PROGRAM, "the level has risen")
        writers.wait_for_more()
        assert erase_name(cluster) == restart(cluster.leader(1), new) == ERASED
        old_command("backup", "run", tmp_path / "by old client")

    assert stored(cluster) == stored(cluster, old_python) == sorted(writers.acknowledged())
    check_seats(cluster)
    from_old_backup = restored(make_cluster(nodes=1, name="from old backup"), repository)
    assert set(before_backup) <= set(stored(from_old_backup)) < set(writers.acknowledged())
    check_seats(from_old_backup)
    assert command("--servers", cluster.servers, "--timeout", 60, "backup", "run", repository).code == 0
    assert stored(restored(make_cluster(nodes=1, name="from continued backup"), repository)) == stored(cluster)
    assert stored(restored(make_cluster(nodes=1, name="from old client"), tmp_path / "by old client"))

    first.stop()
    program[:] = old
    cluster.start_node(first)
    if old_level < feature_levels.PROGRAM:
        until(lambda: first.process.poll() == 6, "the old version refuses the data")
    else:
        cluster.wait_serving()


@pytest.mark.parametrize("is_reverted_old", [True, False], ids=["to the last release", "among the last release"])
def test_a_machine_that_goes_back_during_an_upgrade_rejoins_and_no_reader_notices(
    make_cluster, tmp_path, is_reverted_old
):
    pythons = {"old": os.environ["OLD_PYTHON"], "new": sys.executable}
    old, new = ([python, "-P", "-m", "rewind_node"] for python in pythons.values())
    program = list(old)
    cluster = make_cluster(program=program).serve()
    reverted, *others = cluster.nodes
    former = cluster.status_of(reverted)["node_id"]
    assert command("--servers", cluster.servers, "context", "create", "seats", "--ordered").code == 0

    def start(node, version):
        program[:] = version
        cluster.start_node(node)
        for _ in range(5):  # long enough for the nodes to witness each other's writes
            writers.wait_for_more()

    with ExitStack() as stack:
        followers = [
            stack.enter_context(subprocess.Popen([python, "-P", "-c", FOLLOWER, cluster.servers, name], stdout=PIPE))
            for name, python in pythons.items()
        ]
        for process in followers:
            stack.callback(process.kill)
        with Writers(cluster.servers, tmp_path, old=pythons["old"]) as writers:
            writers.wait_for_more()
            take_snapshot(cluster, reverted)
            for node in cluster.nodes if is_reverted_old else [reverted]:
                node.stop()
                start(node, new)
            put_back(cluster, reverted)
            start(reverted, old if is_reverted_old else new)
            until(lambda: (cluster.status_of(reverted) or {}).get("node_id", former) != former, "it rejoins")
            assert command("--servers", others[0].address, "--timeout", 60, "status", "--wait").code == 0
        assert stored(cluster) == sorted(writers.acknowledged())
        assert command("--servers", others[0].address, "status", "--without", reverted.name, "--wait").code == 0
        assert command("--servers", cluster.servers, "append", "end", "--type", "End", "--data", "").code == 0
        count = sum(line.startswith("default") for line in stored(cluster))

        for process in followers:
            assert process.communicate(b"", 120)[0].split() == [b"%d" % count] * 2


def test_a_default_cluster_of_the_last_release_keeps_its_partitions_through_an_upgrade_and_new_disks(make_cluster):
    program = [os.environ["OLD_PYTHON"], "-P", "-m", "rewind_node"]
    cluster = make_cluster(program=program, partitions=None).serve()
    partitions = cluster.leaders().keys()
    with rewind.connect(cluster.servers, timeout=60) as store:
        store.create_context("seats", ordered=True)
        for number in range(50):
            store.append(f"stream-{number}", rewind.NewEvent("Noted", b"%d" % number))
    events = stored(cluster)

    def restart(node, *, has_new_disk):
        node.stop()
        if has_new_disk:
            shutil.rmtree(node.directory)
        cluster.start_node(node)
        cluster.wait_serving()
        assert command("--servers", cluster.servers, "--timeout", 120, "status", "--wait").code == 0

    program[:] = [sys.executable, "-P", "-m", "rewind_node"]
    restart(cluster.nodes[0], has_new_disk=True)  # Only old nodes decide whether this one may join.
    for node in cluster.nodes[1:]:
        restart(node, has_new_disk=False)
    restart(cluster.nodes[1], has_new_disk=True)

    assert (cluster.leaders().keys(), stored(cluster)) == (partitions, events)
