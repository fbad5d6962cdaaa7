"""The operator's part of a run with deletions: settings, continuous backups, the wait for `gone_before`, a restore."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import rewind
from chaos.deletions.calls import PEOPLE, RETENTIONS, Read, seen
from chaos.nodes import Cluster
from rewind.tokens import make_token
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM, LocalCluster
from rewind_node.tools.local.parent_death import dying_with_this_process

BACKUP_OPTIONS = ("--every", "5s", "--full-every", "100s", "--keep", "30s")
BACKUP_FAULTS = ("Traceback", "internal error", "rolled back", "nothing is pruned")  # No injected fault excuses these.
CALL_S = 60.0
COMMAND_S = 180.0
POLL_S = 0.1


class StepError(Exception):
    """A command of the operator has failed, or has not ended in time."""


@dataclass(slots=True)
class Contents:
    """All that a cluster serves: the events of each context and partition, and each context's marks and groups."""

    reads: list[Read] = field(default_factory=list)
    marks: dict[str, dict[str, int]] = field(default_factory=dict)
    groups: dict[str, list[tuple[str, int, int]]] = field(default_factory=dict)


class Operator:
    """The commands for one cluster. Their output goes to `operator.log` and `backup.log` in `directory`."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.contexts: dict[str, int] = {}  # The numbers of the lasting contexts of the deletion workload.
        self._cluster = cluster
        self._directory = directory
        self._repository = directory / "backups"
        self._backup_log = directory / "backup.log"
        self._backups = ExitStack()
        self._backup: subprocess.Popen[bytes] | None = None
        self._client = (sys.executable, "-P", "-m", "rewind", "--servers", cluster.servers, "--json")

    def start(self, holds: bool) -> None:
        """Create the contexts and start the backups.

        The nodes defragment as often as they can, or with `holds` so seldom that compactions wait for a backup.
        """
        with rewind.connect(self._cluster.servers.split(","), timeout=CALL_S) as store:
            for name in (PEOPLE, *RETENTIONS):
                store.create_context(name)
                with store.with_context(name) as context:
                    self.contexts[name] = context._calls.origin.context
            for name, limits in RETENTIONS.items():
                store.set_retention(name, **limits)
        self._run(*self._client, "settings", "defrag-every", "20s" if holds else "1s")
        self._repository.mkdir()
        command = [*self._client, "backup", "run", str(self._repository), *BACKUP_OPTIONS]
        self._backup = self._backups.enter_context(_running(command, self._backup_log))

    def stop_backups(self) -> list[str]:
        """Stop the continuous backup, and return its problems."""
        if self._backup is None:
            return []
        code, self._backup = self._backup.poll(), None
        self._backups.close()
        lines = self._backup_log.read_text(errors="replace").splitlines()
        problems = [f"the backup says: {line}" for line in lines if any(text in line for text in BACKUP_FAULTS)]
        return problems if code is None else [*problems, f"the backup ended by itself with {code}"]

    @property
    def recovery_points(self) -> int:
        """The number of recovery points that the continuous backup has reported."""
        return self._backup_log.read_text(errors="replace").count('"until"')

    def wait_until_gone(self) -> int:
        """Run `rewind deletions --wait`, and return `gone_before` in microseconds."""
        output = self._run(*self._client, "--timeout", str(CALL_S), "deletions", "--wait")
        return round(datetime.fromisoformat(json.loads(output.splitlines()[-1])["gone_before"]).timestamp() * 1e6)

    def back_up(self) -> None:
        """Add an increment to the chain that the continuous backup has left, and verify the repository."""
        self._run(*self._client, "--timeout", str(CALL_S), "backup", "run", str(self._repository))
        self._run(*self._client, "backup", "verify", str(self._repository))

    def restored_contents(self) -> Contents:
        """Restore the backup to a cluster of one node, and return what that serves."""
        with LocalCluster(self._directory / "restored", nodes=1, port_base=free_port_base(1)) as restored:
            data_dir = str(restored.nodes[0].directory)
            self._run(*PROGRAM, "restore", str(self._repository), "--no-retention", "--data-dir", data_dir)
            restored.start()
            restored.wait_ready()
            return contents_of(restored.servers)

    def _run(self, *command: str) -> str:
        """Run a command to its end while exited nodes are restarted, and return its output."""
        log = self._directory / "operator.log"
        log.touch()
        offset, give_up = log.stat().st_size, time.monotonic() + COMMAND_S
        with _running(command, log) as process:
            while (code := process.poll()) is None and time.monotonic() < give_up:
                self._cluster.supervise()
                time.sleep(POLL_S)
        output = log.read_bytes()[offset:].decode(errors="replace")
        if code != 0:
            ending = f"has not ended after {COMMAND_S:.0f} s" if code is None else f"ended with {code}"
            raise StepError(f"`{' '.join(command[3:])}` {ending}: {output[-1000:]}")
        return output


@contextmanager
def _running(command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with (
        log.open("ab") as file,
        subprocess.Popen(dying_with_this_process(command), stdout=file, stderr=file) as process,
    ):
        try:
            yield process
        finally:
            process.kill()  # A backup may be killed at any moment.


def contents_of(servers: str) -> Contents:
    """Read all contexts of a cluster."""
    contents = Contents()
    with rewind.connect(servers.split(","), timeout=CALL_S) as cluster:
        for name in (context.name for context in cluster.contexts()):
            with cluster.with_context(name) as store:
                origin, partitions = store._calls.origin, store._calls.partitions
                beginning = make_token(origin, dict.fromkeys(partitions, 0))  # `None` would skip events that are due.
                events = list(store.read_all(after=beginning, skip_expired=name in RETENTIONS))
                for partition in partitions:
                    own = seen(event for event in events if event.partition == partition)
                    contents.reads.append(Read(origin.context, partition, None, 0, None, True, 0, 0, own))
                contents.marks[name] = store.marks()
                contents.groups[name] = [(group.name, group.lag, group.parked) for group in store.groups()]
    return contents
