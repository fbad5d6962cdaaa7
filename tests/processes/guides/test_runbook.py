"""Nodes print the symptoms of the runbook when a cluster is broken in each of its ways.

Each sample in `OUTPUT` is named after its source. All its lines must appear there; `…` matches any text.
"""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from signal import SIGTERM

import pytest
from chaos.disks import LoopDisk
from chaos.faults.environment_faults import crowded
from chaos.faults.kinds import World
from chaos.machines import Scratch, Shape, machines, missing_capabilities, start_nodes
from chaos.nodes import DISK_EXIT_CODES, ChaosNode
from chaos.workload_data import MARKER, new_event
from manual import block, holds
from waiting import until

import rewind
from rewind_node.tools.local import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

SEED = 2  # with which no disk is in memory
WAIT_MAX_S = 40.0
POLL_S = 0.05
LEFT_BYTES = 1 << 20
OUTPUT = {
    "cut: log of n2": ["… [warning  ] lost the connection to a node …peer=n1"],
    "cut: status by n2": block("runbook-node-down").splitlines(),
    "cut: log of n1": [
        "… [warning  ] lost the connection to a node …peer=n2",
        "… [warning  ] lost the connection to a node …peer=n3",
        "… [info     ] no leader …before=… node=n1 partition=…",
    ],
    "cut: readyz of n1": [
        "no connection to n2, n3: check that they are running, and that no firewall blocks them",
        "partition 0 has no leader that this node knows of",
    ],
    "cut: status by n1": [
        "n1    down",
        "n2    up",
        "n3    up",
        "attention: node n1 at … is down",
    ],  # the majority's view
    "cut: log of n2 afterwards": ["… [info     ] connected to a node …peer=n1"],
    "cut: status by n2 afterwards": ["all is well"],
    "power: log of n3 afterwards": [
        "… [info     ] started …cluster=… node=n3 …",
        "… [info     ] connected to a node …peer=n1",
        "… [info     ] connected to a node …peer=n2",
    ],
    "power: log of n3": ["rewind-node: storage in … failed: …; check the disk and the permissions, then start again"],
    "power: status by n2": ["n3    down", "attention: node n3 at … is down"],
    "full: log of n1": ["… [warning  ] too little free disk space: appends are refused; free some …node=n1"],
    "full: readyz of n1": ["too little free disk space: appends are refused; free some"],
    "full: status by n2": [
        "n1    up",
        "attention: node n1: too little free disk space: appends are refused; free some",
    ],
    "full: log of n1 afterwards": [
        "… [warning  ] there is enough free disk space again: appends are accepted …node=n1"
    ],
    "full: status by n2 afterwards": ["all is well"],
    "crowd: log of n1": [
        (
            "… [warning  ] too few free file descriptors: new clients are refused; close idle ones, or raise "
            "LimitNOFILE …node=n1"
        )
    ],
    "crowd: readyz of n1": [
        "too few free file descriptors: new clients are refused; close idle ones, or raise LimitNOFILE"
    ],
    "crowd: status by n2": [
        "n1    up",
        (
            "attention: node n1: too few free file descriptors: new clients are refused; close idle ones, or raise "
            "LimitNOFILE"
        ),
    ],
    "crowd: log of n1 afterwards": [
        "… [warning  ] there are enough free file descriptors again: new clients are accepted …node=n1"
    ],
    "crowd: status by n2 afterwards": ["all is well"],
    "damage: log of n1": [
        (
            "… [error    ] a replica is damaged and under quarantine …node=n1 partition=… reason='… fails its "
            "checksum; it is repaired from its leader'"
        ),
        "… [warning  ] a replica has been repaired …entries=… node=n1 partition=…",
    ],
    "cut short: log of n1": [
        (
            "rewind-node: …data.mdb is cut short: it has … bytes, but its pages need …; keep the directory, and see "
            '"A node does not start" in the runbook'
        )
    ],
    "cut short: status by n2": ["n1    down", "attention: node n1 at … is down"],
    "wiped: log of n1": ["… [info     ] got a replica …node=n1 partition=…"],
    "wiped: status by n2": ["all is well"],
}


class Broken:
    """A cluster that is being broken. `seen`: the samples that have been verified."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.seen: set[str] = set()
        self._read: dict[str, int] = {}  # how much of each log was there before

    def node(self, name: str) -> ChaosNode:
        return self.world.cluster.node(name)

    def begin(self) -> None:
        """Ignore all log lines written so far."""
        for node in self.world.cluster.nodes:
            self._read[node.name] = len(node.log_file.read_text())

    def log(self, name: str) -> str:
        return self.node(name).log_file.read_text()[self._read.get(name, 0) :]

    def readyz(self, name: str) -> str:
        try:
            with local_cluster.fetch(self.node(name), "/readyz") as response:
                return str(response.read().decode())
        except OSError as error:
            return str(error)

    def status(self, name: str) -> str:
        command = [sys.executable, "-m", "rewind", "--servers", self.node(name).address, "--timeout", "5", "status"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def shows(self, sample: str) -> None:
        """Wait until all lines of a sample appear in the real output."""
        what, _, name = re.sub(r"^[^:]*: | afterwards$", "", sample).rpartition(" ")
        look = {"log of": self.log, "readyz of": self.readyz, "status by": self.status}[what]
        lines = OUTPUT[sample]
        give_up = time.monotonic() + WAIT_MAX_S
        while missing := [line for line in lines if not holds(look(name), line)]:
            assert time.monotonic() < give_up, f"{sample}: {missing} is missing in\n{look(name)}"
            self.world.cluster.supervise()
            time.sleep(POLL_S)
        self.seen.add(sample)

    def append(self, count: int = 60) -> None:
        with rewind.connect(self.world.cluster.servers.split(","), timeout=WAIT_MAX_S) as store:
            for number in range(count):
                store.append(f"order-{number}", new_event(0))


@contextmanager
def broken_cluster(base: Path) -> Iterator[Broken]:
    with Scratch(base) as scratch:
        assert missing_capabilities(scratch) == {}, "this needs root, and what .ci/run installs"
        with machines(SEED, Shape(clients=1), scratch / "runbook", {}) as world:
            start_nodes(world)
            broken = Broken(world)
            broken.append()
            broken.begin()
            yield broken


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Broken]:
    """Return a cluster for all tests that repair what they break."""
    with broken_cluster(tmp_path_factory.mktemp("shared")) as broken:
        yield broken


@pytest.fixture
def cluster(shared: Broken) -> Broken:
    """Return the shared cluster once it is ready, ignoring its earlier log lines."""
    for node in shared.world.cluster.nodes:
        until(lambda node=node: shared.world.cluster.readiness_problem(node) is None, f"{node.name} is ready")  # type: ignore[misc]
    shared.begin()
    return shared


def named(prefix: str) -> set[str]:
    return {name for name in OUTPUT if name.startswith(f"{prefix}:")}


def test_a_network_partition_matches_the_runbook(cluster: Broken) -> None:
    links = cluster.world.links
    others = [name for name in ("n1", "n2", "n3", "c1") if name != "n1"]
    cuts = [("n1", links.dropped(others)), *((other, links.dropped(["n1"])) for other in others)]
    for machine, rules in cuts:
        links.add(machine, rules)

    for sample in ("log of n2", "status by n2", "log of n1", "readyz of n1", "status by n1"):
        cluster.shows(f"cut: {sample}")
    assert cluster.readyz("n2") == "ok\n"
    for machine, rules in cuts:
        links.take(machine, rules)

    cluster.shows("cut: log of n2 afterwards")
    cluster.shows("cut: status by n2 afterwards")
    assert named("cut") <= cluster.seen


def test_a_power_failure_matches_the_runbook(cluster: Broken) -> None:
    node = cluster.node("n3")
    assert isinstance(node.disk, LoopDisk)
    node.held += 1
    node.disk.cut_power()

    cluster.append(9)
    cluster.shows("power: log of n3")
    until(lambda: not node.running, "n3 is down")  # it logs the reason before it exits
    assert node.exit_code() in DISK_EXIT_CODES
    cluster.shows("power: status by n2")
    cluster.begin()
    node.disk.restore_power()
    cluster.world.cluster.release(node)

    cluster.shows("power: log of n3 afterwards")
    assert named("power") <= cluster.seen


def test_a_full_disk_matches_the_runbook(cluster: Broken) -> None:
    disk = cluster.node("n1").disk
    disk.fill(LEFT_BYTES)

    for sample in ("log of n1", "readyz of n1", "status by n2"):
        cluster.shows(f"full: {sample}")
    disk.free()

    cluster.shows("full: log of n1 afterwards")
    cluster.shows("full: status by n2 afterwards")
    assert named("full") <= cluster.seen


def test_too_many_connections_match_the_runbook(cluster: Broken) -> None:
    with crowded(cluster.world, cluster.node("n1")):
        for sample in ("log of n1", "readyz of n1", "status by n2"):
            cluster.shows(f"crowd: {sample}")

    cluster.shows("crowd: log of n1 afterwards")
    cluster.shows("crowd: status by n2 afterwards")
    assert named("crowd") <= cluster.seen


def test_damaged_data_matches_the_runbook(cluster: Broken) -> None:
    node = cluster.node("n1")
    cluster.world.cluster.hold(node, SIGTERM)  # a graceful stop leaves all data in the data file
    until(lambda: not node.running, "n1 is down")
    data = bytearray(node.disk.data_file.read_bytes())
    at = data.find(MARKER)
    while at >= 0:
        data[at] ^= 1
        at = data.find(MARKER, at + 1)
    node.disk.data_file.write_bytes(data)
    cluster.world.cluster.release(node)

    cluster.shows("damage: log of n1")
    assert named("damage") <= cluster.seen


def test_a_file_that_is_cut_short_and_a_node_without_its_data_match_the_runbook(tmp_path: Path) -> None:
    with broken_cluster(tmp_path) as cluster:
        node = cluster.node("n1")
        node.excuses |= DISK_EXIT_CODES
        cluster.world.cluster.hold(node)
        until(lambda: not node.running, "n1 is down")
        node.disk.truncate(0.5)
        cluster.world.cluster.release(node)

        cluster.shows("cut short: log of n1")
        cluster.shows("cut short: status by n2")
        assert cluster.world.cluster.breakdowns == []
        node.held += 1
        until(lambda: not node.running, "n1 is down")
        shutil.rmtree(node.disk.path / "shard-0")
        cluster.world.cluster.release(node)

        cluster.shows("wiped: log of n1")
        cluster.shows("wiped: status by n2")
        assert named("cut short") | named("wiped") <= cluster.seen
        cluster.append(9)


def test_no_sample_goes_untested() -> None:
    faults = {name.partition(":")[0] for name in OUTPUT}

    assert faults == {"cut", "power", "full", "crowd", "damage", "cut short", "wiped"}
