"""Rewind itself: three nodes with default options."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

from rewind.bench.fleet import BenchError
from rewind.bench.nodes import leaders_of
from rewind_node.config.options import default_partitions
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalCluster
from stores.server_processes import output_of, program, run
from stores.system import Facts, Servers

NODES = 3
PARTITIONS = default_partitions(NODES)


class RewindServers(Servers):
    """A cluster of three nodes."""

    name = client = "rewind"
    fails_over = has_live_readers = has_tags = has_app = True
    facts = Facts(
        title="Rewind",
        settings=f"{NODES} nodes, {PARTITIONS} partitions, default options; asyncio client, `submit`",
        promises="fsynced by two of three nodes; stream's version checked; retries recognised; batches atomic",
        not_promised="nothing of what is compared here",
    )

    def __init__(self) -> None:
        super().__init__()
        self._cluster: LocalCluster | None = None

    @staticmethod
    def missing() -> str | None:
        """Return None, because Rewind is always installed."""
        return None

    def versions(self) -> str:
        """Return the version."""
        try:
            printed = output_of(self.python, "-P", "-m", "rewind", "--version")
        except CalledProcessError as error:
            raise BenchError(
                f"{self.python} cannot run Rewind; install it there with the extras node and bench"
            ) from error
        return printed.replace("rewind, version", "rewind-eventstore")

    def start(self, directory: Path) -> None:
        """Start the nodes."""
        base, command = free_port_base(NODES), self._command(directory)
        self._cluster = LocalCluster(directory, nodes=NODES, partitions=None, port_base=base, program=command)
        self._cluster.start()
        self._cluster.wait_ready()

    def _command(self, _directory: Path) -> list[str]:
        return [self.python, "-P", "-m", "rewind_node"]

    def address(self) -> Mapping[str, Any]:
        """Return where the nodes are."""
        assert self._cluster is not None
        return {"servers": self._cluster.servers}

    def pids(self) -> Sequence[int]:
        """Return the nodes' processes."""
        assert self._cluster is not None
        return [node.pid for node in self._cluster.nodes if node.pid]

    def busiest_leader(self) -> int:
        """Return the process that leads the most partitions."""
        assert self._cluster is not None
        leaders = Counter(filter(None, leaders_of(self._cluster.status() or {}).values()))
        if not leaders:
            raise BenchError("no partition has a leader; this machine is too busy to measure on")
        pid = self._cluster.node(leaders.most_common(1)[0][0]).pid
        assert pid is not None
        return pid

    def stop(self) -> None:
        """Stop the nodes."""
        if self._cluster is not None:
            self._cluster.stop()


class EncryptedRewindServers(RewindServers):
    """The same with a cluster key, which its clients use too."""

    name = "rewind-encrypted"
    is_encrypted = True
    fails_over = has_live_readers = False  # No other store runs these workloads.
    facts = replace(RewindServers.facts, title="Rewind, encrypted", settings="as the other Rewind, with a cluster key")

    def _command(self, directory: Path) -> list[str]:
        self._key, command = str(directory / "cluster.key"), super()._command(directory)
        run([*command, "key", self._key], directory / "setup.log")
        return [str(program("env")), f"REWIND_KEY={self._key}", *command]

    def address(self) -> Mapping[str, Any]:
        """Return where the nodes are, and the key."""
        return {**super().address(), "credentials": self._key}


class BaselineServers(RewindServers):
    """Nodes and clients of another installation, such as the previous release."""

    name = "baseline"
    has_tags = has_app = False
    facts = replace(RewindServers.facts, title="Rewind, baseline", settings=f"{NODES} nodes, its default options")

    def __init__(self, python: str) -> None:
        super().__init__()
        self.python = python
