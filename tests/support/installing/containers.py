"""Containers without an engine: bubblewrap for their files, and a network namespace each for their addresses."""

import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from chaos.network import Network
from real_nodes.cluster import WAIT_MAX_S
from waiting import until

from installing.deploy_files import ROOT

COMMAND_POLL_S = 2.0  # Each try starts a program, which takes the CPU from the service that it waits for.


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Run a command that must succeed, and return what it prints."""
    done = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout


class Container:
    """A container on a network, which runs commands, and one service in the background."""

    def __init__(self, on_network: Sequence[str], entry: Sequence[str], root: Path) -> None:
        self.on_network = on_network
        self._entry = [*on_network, *entry]
        self.root = root
        self._service: subprocess.Popen[bytes] | None = None

    def run(self, *command: str) -> str:
        """Run a command that must succeed, and return what it prints."""
        return run(*self._entry, *command)

    def shell(self, *lines: str) -> str:
        """Run lines in one shell, all of which must succeed."""
        return self.run("sh", "-ec", "\n".join(lines))

    def get(self, url: str) -> str:
        """Return what HTTP answers at an IP address, asked from here. It must be a success."""
        return run(*self.on_network, "curl", "--silent", "--show-error", "--fail", "--location", "--noproxy", "*", url)

    def wait_for(self, words: str, command: str) -> None:
        """Run a command until it prints some words."""

        def is_said() -> bool:
            output = self.shell(f"{command} 2>&1 || true")
            sys.stdout.write(output[-300:])  # shown if the test fails
            return words in output

        until(is_said, f"`{command}` says {words!r}", poll_s=COMMAND_POLL_S)

    def start(self, *command: str) -> None:
        """Start the service. What it prints is the test's output."""
        assert self._service is None
        self._service = subprocess.Popen([*self._entry, *command], stdin=subprocess.DEVNULL)

    def stop_node(self) -> int:
        """Send SIGTERM to the node alone, and return the service's exit code."""
        assert self._service is not None
        (node,) = (each for each in self._processes() if each.name() == "rewind-node")
        node.send_signal(signal.SIGTERM)
        code = self._service.wait(WAIT_MAX_S)
        self._service = None
        return code

    def kill(self) -> None:
        """Kill all processes of the service at once, if it runs."""
        if self._service is not None:
            for process in self._processes():
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            self._service.kill()
            self._service.wait()
            self._service = None

    def _processes(self) -> list[psutil.Process]:
        assert self._service is not None
        return psutil.Process(self._service.pid).children(recursive=True)


class Site:
    """Hosts that know each other by name, and reach nothing else."""

    def __init__(self, network: Network, machines: Mapping[str, str]) -> None:
        self._network, self._machines = network, machines
        self.containers: list[Container] = []
        self._hosts = "".join(f"{network.address(machine)} {host}\n" for host, machine in machines.items())

    def address(self, host: str) -> str:
        """Return a host's IP address."""
        return self._network.address(self._machines[host])

    def container(
        self, root: Path, host: str, *, user: str, directory: str, variables: Sequence[str], volumes: Sequence[str]
    ) -> Container:
        """Return a container at a host's address, with settings in Docker's notation. Only root has capabilities."""
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self._hosts}", encoding="utf-8")
        (root / "etc/hosts").chmod(0o644)
        uid, gid = user.split(":")
        accounts = (line.split(":") for line in (root / "etc/passwd").read_text("utf-8").splitlines())
        (home,) = (fields[5] for fields in accounts if fields[2] == uid)
        entry = ["bwrap", "--bind", str(root), "/", "--dev", "/dev", "--proc", "/proc", "--ro-bind", "/sys", "/sys"]
        for source, target, *mode in (each.split(":") for each in volumes):
            (root / target.lstrip("/")).mkdir(parents=True, exist_ok=True)  # `bwrap` would close parents to others
            entry += ["--ro-bind" if mode == ["ro"] else "--bind", source, target]
        entry += ["--chdir", directory, "setpriv", f"--reuid={uid}", f"--regid={gid}", "--clear-groups"]
        entry += ["--inh-caps=-all", "env", "--ignore-environment", f"HOME={home}", *variables]
        self.containers.append(Container(self._network.command(self._machines[host]), entry, root))
        return self.containers[-1]


@contextmanager
def site_of(hosts: Sequence[str]) -> Iterator[Site]:
    """Yield a site, of which nothing runs afterwards."""
    machines = {host: str(number) for number, host in enumerate(hosts)}  # the names of interfaces are short
    with Network(machines.values()) as network:
        site = Site(network, machines)
        try:
            yield site
        finally:
            for container in site.containers:
                container.kill()
