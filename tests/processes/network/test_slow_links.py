"""Real sockets on slow or cut links, and host names that resolve to IPv6 addresses.

Each test runs this file as a program, in a network of its own: `test_slow_links.py large|vanished|named DIRECTORY`. It
prints the result.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import zmq
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.network import transport
from rewind_node.tools.local.local_cluster import LocalCluster, fetch

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("mounts")]

SUPPORT = Path(__file__).parents[2] / "support"
WAIT_MAX_S = 30.0
RATE = "100mbit"
EVENTS = [NewEvent("Scanned", bytes(1_000_000))] * 7  # 1.8 s for its three transfers at that rate
SPEED_UP = 10  # the factor by which TCP timeouts are shortened
CLIENTS = 5


def run(command: str) -> None:
    """Run a command that needs root."""
    subprocess.run(command.split(), check=True)


def elections(cluster: LocalCluster) -> int:
    """Return how often nodes have campaigned."""
    texts = [fetch(node, "/metrics").read().decode() for node in cluster.nodes]
    return sum(
        int(float(re.findall(r"^rewind_elections_started_total (\S+)", text, re.MULTILINE)[0])) for text in texts
    )


def large(directory: Path) -> str:
    """Append what takes longer than an election timeout, twice."""
    with LocalCluster(directory, partitions=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        with rewind.connect(f"rewind://{cluster.servers}") as store:
            store.append("scan-0", EVENTS[0])
            before = elections(cluster)
            run(f"tc qdisc add dev lo root tbf rate {RATE} burst 256k latency 100ms")
            versions = [store.append("scan-1", EVENTS, timeout=WAIT_MAX_S).version for _ in range(2)]
            run("tc qdisc del dev lo root")
        return f"{versions}, {elections(cluster) - before} elections"


class Sockets:
    """A node's sockets, and the events that they report."""

    def __init__(self) -> None:
        self.transport = transport.Transport("127.0.0.1:7070", "[::1]:7071")
        self.up: list[str] = []
        self.heard: set[bytes] = set()

    def until(self, condition: Callable[[], bool], dialled: frozenset[str] = frozenset()) -> None:
        """Run them until a condition holds."""
        until(
            condition,
            lambda: f"more is reported than {self.up, self.heard}",
            limit_s=WAIT_MAX_S,
            meanwhile=lambda: self._turn(dialled),
        )

    def _turn(self, dialled: frozenset[str]) -> None:
        self.transport.dial(set(dialled))
        ready = self.transport.poll(100_000)
        self.transport.receive_links(ready, self.up.append, self.up.remove, lambda *_: None)
        self.transport.receive(ready, self._take, self._take)

    def _take(self, route: bytes, _frames: object) -> None:
        self.heard.add(route)


def vanished(_directory: Path) -> str:
    """Let clients vanish with their machine, and wait until no descriptor is left of them."""
    transport.TCP_OPTIONS = tuple((option, max(1, value // SPEED_UP)) for option, value in transport.TCP_OPTIONS)
    node = Sockets()
    node.until(lambda: True)
    before = descriptors()
    machine: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    clients = [machine.socket(zmq.DEALER) for _ in range(CLIENTS)]
    for client in clients:
        client.connect("tcp://127.0.0.1:7070")
        client.send(b"hello")
    node.until(lambda: len(node.heard) == CLIENTS)

    run("nft add table inet cut")
    run("nft add chain inet cut arriving { type filter hook input priority 0; policy drop; }")
    machine.destroy(0)
    left = descriptors() - before
    node.until(lambda: descriptors() == before)

    return f"{left} descriptors, then none"


def descriptors() -> int:
    """Return the number of this process's open file descriptors."""
    return len(list(Path("/proc/self/fd").iterdir()))


def named(directory: Path) -> str:
    """Dial a name that has an IPv6 address only, and one whose IPv4 address nobody listens on."""
    hosts = directory / "hosts"
    hosts.write_text("::1 new.test both.test\n127.0.0.1 both.test\n")
    run(f"mount --bind {hosts} /etc/hosts")
    names = frozenset({"new.test:7071", "both.test:7071"})
    node = Sockets()

    node.until(lambda: len(node.up) == len(names), names)

    return " ".join(sorted(node.up))


@pytest.mark.parametrize(
    ("part", "outcome"),
    [
        pytest.param(large, "[7, 14], 0 elections", id="appends that take longer than an election timeout"),
        pytest.param(vanished, "5 descriptors, then none", id="clients that vanish with their machine"),
        pytest.param(named, "both.test:7071 new.test:7071", id="names with IPv6 addresses"),
    ],
)
def test_a_node_copes_with(part: Callable[[Path], str], outcome: str, tmp_path: Path) -> None:
    command = ["unshare", "--net", "--mount", sys.executable, __file__, part.__name__, str(tmp_path)]
    environment = os.environ | {"PYTHONPATH": str(SUPPORT)}

    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)

    assert (done.returncode, done.stdout) == (0, f"{outcome}\n"), done.stderr


if __name__ == "__main__":
    run("ip link set lo up mtu 1500")
    print({"large": large, "vanished": vanished, "named": named}[sys.argv[1]](Path(sys.argv[2])), flush=True)  # noqa: T201 - the test reads it
    os._exit(0)  # the sockets are left as they are
