"""Nodes as the installation guide sets them up: with host names and a key, on machines whose addresses can change.

`named_cluster` moves its process into new network and mount namespaces for good, so no packet can leave them, and names
come from a private /etc/hosts. Use it only in a process of its own. That process is the machine `APPLICATION`.
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from typing import Any

from real_nodes.keyed_cluster import key_command

from chaos.commands import run
from chaos.disks import PlainDisk
from chaos.network import HARNESS, NAMESPACES, PEER_PORT, Network
from chaos.nodes import ChaosNode, Cluster
from rewind_node.tools.local.local_cluster import HOST, PROGRAM

APPLICATION = "application"
DOMAIN = "test"


def _isolate(directory: Path) -> None:
    os.unshare(os.CLONE_NEWNS | os.CLONE_NEWNET)
    run("mount", "--make-rprivate", "/")
    NAMESPACES.mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "none", str(NAMESPACES))
    run("ip", "link", "set", "lo", "up")
    # Nothing listens there, so a name that the hosts file lacks fails as in an outage of DNS.
    for name, text in ("hosts", ""), ("resolv.conf", f"nameserver {HOST}\n"):
        (directory / name).write_text(text)
        run("mount", "--bind", str(directory / name), f"/etc/{name}")


class NamedNetwork(Network):
    """A network whose machines have the names NAME.test. These follow a change of address only at `publish`."""

    def __init__(self, machines: Sequence[str], hosts: Path) -> None:
        super().__init__(machines)
        self._hosts = hosts
        self.addresses = {machine: Network.address(self, machine) for machine in machines}

    def address(self, machine: str) -> str:
        """Return a machine's current address."""
        return self.numbered(HARNESS) if machine == APPLICATION else self.addresses[machine]

    def numbered(self, number: int) -> str:
        """Return the address of this network that ends with a number."""
        return f"10.213.{self._octet}.{number}"

    def publish(self, records: Mapping[str, Sequence[str]] = {}) -> None:
        """Make each machine's name lead to its address, unless `records` gives that name other addresses."""
        names = {machine: [address] for machine, address in self.addresses.items()} | dict(records)
        lines = [f"{HOST} localhost", *(f"{ip} {name}.{DOMAIN}" for name, ips in names.items() for ip in ips)]
        with self._hosts.open("r+") as file:  # One write of a fixed size, so that no lookup sees half a file.
            file.write("\n".join(lines).ljust(4000) + "\n")

    def move(self, addresses: Mapping[str, str]) -> None:
        """Give machines other addresses."""
        self.addresses.update(addresses)
        for machine, address in addresses.items():
            with self.entered(machine):
                run("ip", "addr", "flush", "dev", "eth0")
                run("ip", "addr", "add", f"{address}/24", "dev", "eth0")
        for machine in APPLICATION, *self.addresses:
            with self.entered(machine):
                run("ip", "neigh", "flush", "all")

    def connections(self, machine: str = APPLICATION) -> set[str]:
        """Return the remote `IP:PORT` of a machine's established TCP connections, except those on loopback."""
        with self.entered(machine):
            lines = run("ss", "--tcp", "--numeric", "--no-header", "state", "established").splitlines()
        return {remote for line in lines if not (remote := line.split()[3]).startswith("127.")}

    @contextmanager
    def entered(self, machine: str) -> Iterator[None]:
        """Run this thread on a machine. Sockets and processes that it creates meanwhile stay there."""
        own = Path("/proc/thread-self/ns/net")
        other = own if machine == APPLICATION else NAMESPACES / self._namespace(machine)
        with own.open() as home, other.open() as away:
            os.setns(away, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(home, os.CLONE_NEWNET)


@dataclass(slots=True)
class NamedNode(ChaosNode):
    """A node that serves HTTP only on its own machine, because a node with a key would need TLS beyond that."""

    http_port: int = 0
    flags: tuple[str, ...] = ()  # These override the cluster's.

    @property
    def http_address(self) -> str:
        """Where HTTP reaches it from its own machine."""
        return f"{HOST}:{self.http_port}"


class NamedCluster(Cluster):
    """Nodes that listen on all addresses, and advertise their names."""

    def __init__(self, nodes: Sequence[NamedNode], partitions: int, network: NamedNetwork, key: Path) -> None:
        super().__init__(nodes, partitions, network, None)
        self.network, self.key = network, key

    def use(self, node: ChaosNode, program: Sequence[str] = PROGRAM) -> None:
        """Start a node with this `rewind-node` command from now on."""
        self._programs[node.name] = repeat(program)

    def _flags(self, node: NamedNode) -> list[str]:
        listen = "--listen", f"0.0.0.0:{node.port}", "--peer-listen", f"0.0.0.0:{PEER_PORT}"
        advertise = "--advertise", node.address, "--peer-advertise", node.peer_address
        return [*(word for word in super()._flags(node) if word != "--insecure"), *listen, *advertise, *node.flags]

    def readiness_problem(self, node: ChaosNode) -> str | None:
        """Return why a node is not ready, None if it is."""
        with self.network.entered(node.name):
            return super().readiness_problem(node)

    def status_of(self, node: ChaosNode) -> dict[str, Any] | None:
        """Return a node's status document, None if it does not answer."""
        with self.network.entered(node.name):
            return super().status_of(node)


@contextmanager
def named_cluster(directory: Path, *, nodes: int = 3, spares: int = 0, partitions: int = 3) -> Iterator[NamedCluster]:
    """Make the machines n1, n2, … and a key. No node runs yet, and all are killed at the end."""
    directory.mkdir(exist_ok=True)
    _isolate(directory)
    names = [f"n{number + 1}" for number in range(nodes + spares)]
    with ExitStack() as stack:
        network = stack.enter_context(NamedNetwork(names, directory / "hosts"))
        network.publish()
        members = []
        for number, name in enumerate(names):
            (disk := PlainDisk(directory / name)).attach()
            own = {"host": f"{name}.{DOMAIN}", "spare": number >= nodes, "http_port": PEER_PORT + 1 + number}
            members.append(NamedNode(name, PEER_PORT - 1, disk.path, disk=disk, **own))
        cluster = NamedCluster(members, partitions, network, key_command(directory / "cluster.key"))
        stack.callback(cluster.kill)
        yield cluster
