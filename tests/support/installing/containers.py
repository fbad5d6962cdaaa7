"""Containers without an engine: buildah's chroot for their files, and a network namespace each for their addresses.

No registry is used: Debian is assembled from its packages.
"""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from chaos.network import Network
from real_nodes.cluster import WAIT_MAX_S, eventually

from installing.deploy_files import ROOT

# Folders of /usr/share that Debian's slim images lack, and those with 200 MB for the web pages of Prometheus.
LEFT_OUT = ("doc", "info", "locale", "man", "javascript", "nodejs")
COMMAND_POLL_S = 2.0  # Each try starts a program, which takes the CPU from the service that it waits for.
GET = "import sys, urllib.request; sys.stdout.buffer.write(urllib.request.urlopen(sys.argv[1]).read())"


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Run a command that must succeed, and return what it prints."""
    done = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout


class Buildah:
    """The `buildah` program, with its images and containers in a directory."""

    def __init__(self, directory: Path) -> None:
        # Overlayfs cannot be nested, as it would be where the tests run in a container. `vfs` copies instead.
        is_nested = "overlay" in run("stat", "--file-system", "--format=%T", directory)
        driver = ["--storage-driver=overlay", "--storage-opt=overlay.skip_mount_home=true"]
        self.command = ["env", "BUILDAH_ISOLATION=chroot", "buildah"]
        self.command += ["--storage-driver=vfs"] if is_nested else driver
        self.command += [f"--root={directory / 'store'}", f"--runroot={directory / 'run'}"]

    def __call__(self, *arguments: str) -> str:
        return run(*self.command, *arguments).strip()

    def debian(self, *packages: str) -> str:
        """Return a container with a fresh Debian 12, whose pip has the index and the certificates of this machine's."""
        container = self("from", "scratch")
        root = Path(self("mount", container))
        run(
            *("mmdebstrap", "--variant=minbase", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Retries "5"'),
            '--aptopt=Acquire::Languages "none"',
            *(f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in LEFT_OUT),
            *(f"--include={package}" for package in packages),
            "--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr",  # else all of Perl comes along to merge it
            *("bookworm", root),
        )
        settings = ["[global]", "timeout = 120"]
        if certificates := os.environ.get("PIP_CERT"):
            shutil.copy(certificates, root / "etc/pip.crt")
            settings.append("cert = /etc/pip.crt")
        if index := os.environ.get("PIP_INDEX_URL"):
            settings.append(f"index-url = {index}")
        (root / "etc/pip.conf").write_text("\n".join(settings), encoding="utf-8")
        return container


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
        return run(*self.on_network, sys.executable, "-S", "-c", GET, url)

    def wait_for(self, words: str, command: str) -> None:
        """Run a command until it prints some words."""

        def is_said() -> bool:
            output = self.shell(f"{command} 2>&1 || true")
            sys.stdout.write(output[-300:])  # shown if the test fails
            return words in output

        eventually(is_said, f"`{command}` says {words!r}", poll_s=COMMAND_POLL_S)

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

    def __init__(self, buildah: Buildah, network: Network, machines: Mapping[str, str]) -> None:
        self._buildah, self._network, self._machines = buildah, network, machines
        self.containers: list[Container] = []
        self._hosts = "".join(f"{network.address(machine)} {host}\n" for host, machine in machines.items())

    def address(self, host: str) -> str:
        """Return a host's IP address."""
        return self._network.address(self._machines[host])

    def container(self, image: str, host: str, *options: str) -> Container:
        """Return a new container at a host's address. `options` are those of `buildah run`."""
        name, machine = self._buildah("from", "--pull-never", image), self._machines[host]
        root = Path(self._buildah("mount", name))
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{self._hosts}", encoding="utf-8")
        (root / "etc/hosts").chmod(0o644)
        entry = [*self._buildah.command, "run", "--no-hosts", *options, name, "--"]
        self.containers.append(Container(self._network.command(machine), entry, root))
        return self.containers[-1]


@contextmanager
def site_of(buildah: Buildah, hosts: Sequence[str]) -> Iterator[Site]:
    """Yield a site, of which nothing runs afterwards."""
    machines = {host: str(number) for number, host in enumerate(hosts)}  # the names of interfaces are short
    with Network(machines.values()) as network:
        site = Site(buildah, network, machines)
        try:
            yield site
        finally:
            for container in site.containers:
                container.kill()
