"""What tests and benchmarks do with a `NamedCluster`. Each such test runs in a process of its own: `in_namespaces`."""

import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from chaos.faults.network_faults import Cut
from chaos.named import APPLICATION, NamedCluster, named_cluster
from chaos.nodes import ChaosNode
from fork_server import forked_programs
from waiting import until

import rewind
from real_nodes.keyed_cluster import CommandResult, command

SUPPORT = Path(__file__).parents[1]
TEST_S = 280
# The application is beside n1.
REGIONS_MS = {("n1", "n2"): 10, ("n1", "n3"): 35, ("n2", "n3"): 70, (APPLICATION, "n2"): 10, (APPLICATION, "n3"): 35}


class Site:
    """A cluster in namespaces, with its operator and its application."""

    def __init__(self, cluster: NamedCluster) -> None:
        self.cluster, self.network, self.nodes = cluster, cluster.network, cluster.nodes

    def start(self, *nodes: ChaosNode) -> None:
        """Start some nodes, or all that are not spare."""
        for node in nodes or self.cluster.members:
            self.cluster.start(node)

    def kill(self, *nodes: ChaosNode) -> None:
        """Kill some nodes, or all that are not spare."""
        for node in nodes or self.cluster.members:
            node.process.kill()
            node.process.wait()

    def serve(self) -> None:
        """Start the nodes, and wait until all is well."""
        self.start()
        self.wait_well()

    def wait_well(self) -> None:
        """Wait until all is well."""
        result = self.admin("status", "--wait", "--timeout", 90)
        assert result.code == 0, result

    def admin(self, *words: object, via: ChaosNode | None = None) -> CommandResult:
        """Run `rewind` with the addresses of all members, or of one."""
        servers = ",".join(node.address for node in ([via] if via else self.cluster.members))
        return command("--servers", servers, "--credentials", self.cluster.key, *words)

    def rows(self, *words: object, via: ChaosNode | None = None) -> list[Any]:
        """Return what a command prints with --json."""
        return list(map(json.loads, self.admin("--json", *words, via=via).out.splitlines()))

    def connect(self, servers: str = "") -> rewind.Store:
        """Connect the application."""
        servers = servers or ",".join(node.address for node in self.cluster.members)
        return rewind.connect(f"rewind://{servers}", credentials=self.cluster.key, timeout=60)

    def view(self, node: ChaosNode) -> dict[str, Any]:
        """Return a node's own status, once it has one."""
        return until(lambda: self.cluster.status_of(node), f"{node.name} has a status")

    def leaders(self, node: ChaosNode) -> dict[int, str | None]:
        """Return the leaders of the data partitions, as a node sees them."""
        return {row["partition"]: row["leader"] for row in self.view(node)["partitions"] if row["partition"]}

    def cut(self, node: ChaosNode, *others: str) -> list[Cut]:
        """Drop all packets between a node and other machines, and return the rules."""
        cuts = [(node.name, self.network.dropped(others))]
        cuts += [(other, self.network.dropped([node.name])) for other in others if other != APPLICATION]
        for each in cuts:
            self.network.add(*each)
        return cuts


def streams(store: rewind.Store) -> dict[int, str]:
    """Return a stream of each partition."""
    return {store.partition_of(f"s-{number}"): f"s-{number}" for number in range(200)}


def append_to_all(store: rewind.Store) -> None:
    """Append to each partition."""
    for stream in streams(store).values():
        store.append(stream, rewind.NewEvent("Happened", b""))


def in_namespaces(**shape: int) -> Callable[[Callable[[Site], None]], Callable[[Path], None]]:
    """Return a decorator that runs a test in a new process, with a `Site` of `named_cluster(**shape)`."""

    def decorate(scenario: Callable[[Site], None]) -> Callable[[Path], None]:
        def test(tmp_path: Path) -> None:
            words = "-m", __name__, scenario.__code__.co_filename, scenario.__name__, str(tmp_path)
            paths = os.pathsep.join(filter(None, (str(SUPPORT), os.environ.get("PYTHONPATH"))))
            variables = {"PYTHONPATH": paths, "PYTHONFAULTHANDLER": "1"}  # as the nodes get, so that they are forked
            options = {"env": os.environ | variables, "timeout": TEST_S, "text": True}
            done = subprocess.run([sys.executable, *words], capture_output=True, check=False, **options)
            assert done.returncode == 0, done.stdout + done.stderr

        test.scenario, test.shape = scenario, shape
        return test

    return decorate


if __name__ == "__main__":
    file, name, directory = sys.argv[1:]
    found = runpy.run_path(file)[name]
    with named_cluster(Path(directory), **found.shape) as made, forked_programs("rewind_node"):
        found.scenario(Site(made))
