"""The nodes of a run, each on its own machine: starting, killing, querying, and restarting as systemd would.

A node that exits by itself is restarted after a second, as docs/operate/install.md says. A failing disk or injected
corruption explains such an exit. Any other exit is a finding.

A machine is spare until its node joins, and after the cluster has removed it. A node that starts there has an empty
disk.

One thread starts all nodes, because they are killed when their parent thread exits.
"""

import json
import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPException
from itertools import cycle
from pathlib import Path
from typing import Any

from chaos.clocks import Clock
from chaos.disks import PlainDisk
from chaos.network import Network
from rewind_node.exits import RemovedNodeError
from rewind_node.storage.base.errors import StorageError
from rewind_node.tools.local import local_cluster
from rewind_node.tools.local.local_cluster import HOST, PROGRAM, LocalNode, readiness_problem
from rewind_node.tools.local.parent_death import dying_with_this_process

RESTART_S = 1.0  # RestartSec of deploy/systemd/rewind-node.service
STOP_S = 15.0
CONNECT_S = 0.2
DESCRIPTORS = 400  # per node: enough for a run, and few enough for a fault to exhaust
READ_S = 5.0  # for the log reader to finish after its node has exited
READER = ("/bin/cat",)
QUARANTINE = "a replica is damaged and under quarantine"
HOPELESS = "must be replaced under a new ID"  # in the message of a replica that cannot be repaired
DISK_EXIT_CODES = frozenset({StorageError.exit_code})
ABORTED = frozenset({-6, -7, -11})  # SIGABRT, SIGBUS, SIGSEGV: how LMDB crashes on corrupt pages
CORRUPTION_EXIT_CODES = DISK_EXIT_CODES | ABORTED
FAILED_STARTS_MAX = 5  # of a corrupted node; after that, it will fail at every start
FAILED_START_S = 5.0  # an exit within this time counts as a failed start


@dataclass(slots=True)
class ChaosNode(LocalNode):
    """One node. `held`: how many faults keep it down. `excuses`: the exit codes that active faults explain."""

    host: str = HOST
    zone: str = ""
    emptied_s: float = 0.0  # when it last got an empty disk
    held: int = 0
    disk: PlainDisk = field(default_factory=lambda: PlainDisk(Path()))
    clock: Clock | None = None
    slow_syncs: dict[str, str] = field(default_factory=dict)  # the variables of `shims.slow_syncs`, or none
    excuses: set[int] = field(default_factory=set)
    ended_s: float | None = None  # when the harness noticed that it had exited by itself
    stopped: int = 0  # by how many faults it is stopped with SIGSTOP
    damaged: bool = False  # bits of its data file were flipped, which it can notice at any later time
    started_s: float = 0.0
    failed_starts: int = 0  # in succession
    lost: str = ""  # why it is out of the run, unless it gets an empty disk
    spare: bool = False  # the machine has no cluster member
    reader: subprocess.Popen[bytes] | None = None  # stands in for journald: `cat` into the log file
    unread: bool = False  # a fault has killed or stopped the reader, so the log file is incomplete

    @property
    def address(self) -> str:
        """Where clients reach it."""
        return f"{self.host}:{self.port}"

    @property
    def peer_address(self) -> str:
        """Where other nodes reach it."""
        return f"{self.host}:{self.port + 1}"

    @property
    def http_address(self) -> str:
        """Where HTTP reaches it."""
        return f"{self.host}:{self.port + 2}"

    @property
    def memory_bytes(self) -> int:
        """The anonymous memory of its process, 0 if it has none. Mapped pages of the data file do not count."""
        return anonymous_bytes(self.pid)

    @property
    def running(self) -> bool:
        """Whether it has a process that has not ended."""
        return self.process is not None and self.process.poll() is None

    @property
    def is_listening(self) -> bool:
        """Whether its port for clients accepts connections."""
        with suppress(OSError), socket.create_connection((self.host, self.port), CONNECT_S):
            return True
        return False

    def last_log_line(self) -> str:
        """Return the last line of its log, once that is whole."""
        if not self.running:
            self.wait_for_log()
        return LocalNode.last_log_line(self)

    def wait_for_log(self) -> None:
        """Wait until the log file of a node that has exited is complete."""
        if self.reader is not None and not self.unread:
            with suppress(subprocess.TimeoutExpired):
                self.reader.wait(READ_S)


class Cluster:
    """All nodes. Those that are not spare bootstrap the cluster, and their number is the replication factor.

    `program` is the command to which `run` and its flags are appended.

    With the program of `another` version, the cluster is mixed: every second node starts with that program, and each
    node switches versions at every restart, keeping its data. With `rolling`, all nodes start with that program.
    """

    def __init__(
        self,
        nodes: Sequence[ChaosNode],
        partitions: int,
        network: Network | None,
        shim: Path | None,
        program: Sequence[str] = PROGRAM,
        another: Path | None = None,
        *,
        rolling: bool = False,
    ) -> None:
        self.nodes = list(nodes)
        self.partitions = partitions
        self._seeds = self.members
        self.replicas = len(self._seeds)  # of each partition
        self.breakdowns: list[str] = []  # failures that no fault explains
        self.ends: list[str] = []  # exits that a fault explains
        self.key: Path | None = None  # the file of the cluster key, if the nodes have one
        self.mixed = another is not None
        self._network = network
        self._shim = shim
        both = [program, program if another is None else (str(another),)]
        self._programs = {
            node.name: cycle(both if number % 2 and not rolling else both[::-1]) for number, node in enumerate(nodes)
        }

    @property
    def servers(self) -> str:
        """The addresses for clients."""
        return ",".join(node.address for node in self.nodes)

    @property
    def admin_flags(self) -> list[str]:
        """The flags with which `rewind` reaches the cluster as its administrator."""
        return ["--servers", self.servers, *(("--credentials", str(self.key)) if self.key else ())]

    @property
    def members(self) -> list[ChaosNode]:
        """The nodes that the cluster has, or is about to get."""
        return [node for node in self.nodes if not node.spare]

    @property
    def alive(self) -> list[ChaosNode]:
        """The members that are not out of the run."""
        return [node for node in self.members if not node.lost]

    def node(self, name: str) -> ChaosNode:
        """Return the node of that name."""
        return next(node for node in self.nodes if node.name == name)

    # Starting and stopping.

    def start(self, node: ChaosNode) -> None:
        """Start a node; its output goes to its log file."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("REWIND_")}
        environment["PYTHONFAULTHANDLER"] = "1"  # a crash leaves a traceback in the log
        clock = {} if node.clock is None or self._shim is None else node.clock.environment(self._shim)
        if shims := [each["LD_PRELOAD"] for each in (clock, node.slow_syncs) if each]:
            environment |= clock | node.slow_syncs | {"LD_PRELOAD": ":".join(shims)}
        command = [
            "/usr/bin/prlimit",
            f"--nofile={DESCRIPTORS}",
            *next(self._programs[node.name]),
            "run",
            *self._flags(node),
        ]
        if self._network is not None:
            command = [*self._network.command(node.name), *command]
        node.ended_s = None
        node.started_s = time.monotonic()
        self._end_reader(node)
        node.unread = False
        with node.log_file.open("ab") as log:
            reader = subprocess.Popen(dying_with_this_process(READER), stdin=subprocess.PIPE, stdout=log)
        assert reader.stdin is not None
        with reader.stdin as pipe:
            node.process = subprocess.Popen(
                dying_with_this_process(command),
                stdin=subprocess.DEVNULL,
                stdout=pipe,
                stderr=pipe,
                env=environment,
                start_new_session=True,
            )
        node.reader = reader

    @staticmethod
    def _end_reader(node: ChaosNode) -> None:
        """Stop the log reader of a node that has exited, or is about to."""
        if node.reader is not None:
            node.wait_for_log()
            node.reader.kill()
            node.reader.wait()
            node.reader = None

    def _flags(self, node: ChaosNode) -> list[str]:
        flags = {
            "--name": node.name,
            "--data-dir": str(node.disk.path),
            "--seeds": ",".join(each.peer_address for each in self._seeds),
            "--listen": node.address,
            "--peer-listen": node.peer_address,
            "--http-listen": node.http_address,
            "--partitions": str(self.partitions),
            "--replication-factor": str(self.replicas),
        }
        if self.key:
            flags["--key"] = str(self.key)
        if node.zone:
            flags["--label"] = f"zone={node.zone}"
        return [word for pair in flags.items() for word in pair] + ["--insecure"] * (self._network is not None)

    def hold(self, node: ChaosNode, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a node a signal that ends it, and keep it down."""
        node.held += 1
        if node.running:
            assert node.process is not None
            node.process.send_signal(number)

    def release(self, node: ChaosNode) -> None:
        """Let a node run again that `hold` keeps down; `supervise` starts it once its old process is gone."""
        node.held -= 1
        node.ended_s = 0.0  # long ago: it starts at once

    def start_empty(self, node: ChaosNode) -> None:
        """Give a node without a process an empty disk; it starts as soon as nothing keeps it down."""
        assert not node.running
        node.disk.empty()
        node.emptied_s = time.monotonic()
        node.spare = node.damaged = False
        node.lost = ""
        node.failed_starts = 0
        if node.process is None:
            self.start(node)
        else:
            node.ended_s = 0.0

    def freeze(self, node: ChaosNode) -> None:
        """Stop a node's process with SIGSTOP."""
        node.stopped += 1
        if node.running:
            assert node.process is not None
            node.process.send_signal(signal.SIGSTOP)

    def thaw(self, node: ChaosNode) -> None:
        """Resume a frozen node."""
        node.stopped -= 1
        if node.running and not node.stopped:
            assert node.process is not None
            node.process.send_signal(signal.SIGCONT)

    def supervise(self) -> None:
        """Record the nodes that have exited by themselves, and restart those that should run."""
        now_s = time.monotonic()
        for node in self.alive:
            if node.process is None or node.running or node.held:
                continue
            if node.ended_s is None:
                node.ended_s = now_s
                self._record_exit(node)
            if not (node.lost or node.spare) and now_s >= node.ended_s + RESTART_S:
                self.start(node)

    def _record_exit(self, node: ChaosNode) -> None:
        code = node.exit_code()
        assert code is not None
        text = f"{node.name} ended with exit code {code}: {node.last_log_line()}"
        if code not in node.excuses and not (node.damaged and code in CORRUPTION_EXIT_CODES):
            self.breakdowns.append(text)
            return
        self.ends.append(text)
        node.spare = code == RemovedNodeError.code  # no supervisor starts it again
        failed_start = node.damaged and time.monotonic() < node.started_s + FAILED_START_S
        node.failed_starts = node.failed_starts + 1 if failed_start else 0
        if node.failed_starts >= FAILED_STARTS_MAX:
            node.lost = f"{text}, long after bits of its data file had been flipped"

    def stop(self) -> None:
        """Shut all nodes down gracefully, and abort those that do not exit."""
        for node in self.nodes:
            if node.running:
                assert node.process is not None
                node.process.send_signal(signal.SIGCONT)
                node.process.terminate()
        give_up = time.monotonic() + STOP_S
        for node in self.nodes:
            if node.process is None:
                continue
            try:
                node.process.wait(max(0.0, give_up - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.breakdowns.append(f"{node.name} did not stop within {STOP_S:.0f} s of SIGTERM; see its log")
                if node.reader is not None:
                    node.reader.send_signal(signal.SIGCONT)  # so that the traceback is read
                node.process.send_signal(signal.SIGABRT)  # makes faulthandler print a traceback
                node.process.wait(STOP_S)

    def kill(self) -> None:
        """Kill all nodes, whatever state they are in."""
        for node in self.nodes:
            if node.process is not None:
                with suppress(ProcessLookupError):
                    node.process.kill()
        for node in self.nodes:
            if node.process is not None:
                with suppress(subprocess.TimeoutExpired):
                    node.process.wait(STOP_S)
            self._end_reader(node)

    # Queries.

    @staticmethod
    def readiness_problem(node: ChaosNode) -> str | None:
        """Return why a node is not ready, None if it is."""
        return readiness_problem(node)

    @staticmethod
    def status_of(node: ChaosNode) -> dict[str, Any] | None:
        """Return a node's status document, None if it does not answer."""
        try:
            with local_cluster.fetch(node, "/api/status") as response:
                status: dict[str, Any] = json.load(response)
                return status
        except OSError, ValueError, HTTPException:
            return None

    def unrepairable(self, node: ChaosNode) -> set[int]:
        """Return the partitions whose replica on a node says that it must be replaced."""
        return unrepairable_in(self.readiness_problem(node) or "")

    @staticmethod
    def quarantines(node: ChaosNode) -> list[str]:
        """Return the log lines in which a node reports corruption."""
        if not node.running:
            node.wait_for_log()
        lines = node.log_file.read_text(errors="replace").splitlines()
        return [line for line in lines if QUARANTINE in line]

    def status(self) -> dict[str, Any] | None:
        """Return the status document of the first node that answers."""
        asked = (self.status_of(node) for node in self.alive if node.running and not node.stopped)
        return next((status for status in asked if status is not None), None)

    def leaders(self) -> dict[int, str | None]:
        """Return the leader of each partition according to the first node that answers."""
        status = self.status()
        return {row["partition"]: row["leader"] for row in status["partitions"]} if status else {}


def unrepairable_in(complaint: str) -> set[int]:
    """Return the partitions whose replica must be replaced, according to a node's `/readyz` text."""
    lines = re.split(r"; (?=partition \d+: )", complaint)
    return {int(line.split()[1].rstrip(":")) for line in lines if line.startswith("partition ") and HOPELESS in line}


def anonymous_bytes(pid: int | None) -> int:
    """Return the anonymous memory of a process, or 0 if there is no such process."""
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    return 0
