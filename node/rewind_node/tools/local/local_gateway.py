"""The HTTP gateway of `rewind-node dev --gateway`: the command `rewind gateway`, as a process beside the nodes."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from rewind_node.exits import NodeExit
from rewind_node.tools.local.local_cluster import (
    POLL_INTERVAL_S,
    READY_TIMEOUT_S,
    LocalCluster,
    LocalProcess,
    NotReadyError,
)

PORT_OFFSET = 3  # the first node takes three ports; with the default base, this gives the gateway's default port
PROGRAM = (sys.executable, "-P", "-m", "rewind")


@dataclass(slots=True)
class LocalGateway(LocalProcess):
    """A gateway to the nodes at `servers`, running or not."""

    servers: str = ""

    @property
    def url(self) -> str:
        """The URL for callers."""
        return f"http://{self.address}"

    def start(self) -> None:
        """Start or restart it."""
        self.spawn([*PROGRAM, "--servers", self.servers, "--credentials", "", "gateway", "--listen", self.address])

    def wait_listening(self) -> None:
        """Wait until it prints its URL. An open port would prove nothing, because another program may have it."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while self.url not in self.log_file.read_text("utf-8", errors="replace").splitlines():
            if self.exit_code() is not None:
                cause = self.last_log_line().removesuffix("; give another --listen")
                raise NodeExit(f"the gateway did not start: {cause}; --port-base N gives it port N + {PORT_OFFSET}")
            if time.monotonic() > deadline:
                raise NotReadyError(f"the gateway does not listen after {READY_TIMEOUT_S:.0f} s; see {self.log_file}")
            time.sleep(POLL_INTERVAL_S)


@contextmanager
def running_gateway(cluster: LocalCluster, directory: Path) -> Iterator[LocalGateway]:
    """Run a gateway to a cluster that is ready. Raises `NodeExit`."""
    port = cluster.nodes[0].port + PORT_OFFSET
    gateway = LocalGateway("gateway", port, directory.absolute() / "gateway", servers=cluster.servers)
    gateway.log_file.unlink(missing_ok=True)  # the log of an earlier run has the URL too
    gateway.start()
    try:
        gateway.wait_listening()
        yield gateway
    finally:
        gateway.stop()
