"""Machines that boot their own systemd, in bubblewrap. Each has its own namespaces, and a cgroup below the caller's."""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from signal import SIGKILL
from typing import Any

from chaos.network import Network
from waiting import until

from installing.containers import run

LINKED = ("opt", "usr")  # No file in these folders is changed in place, so hard links serve as their copies.
# The first would act on the host's kernel, and the others only take time.
MASKED = ("systemd-sysctl", "systemd-modules-load", "systemd-binfmt", "systemd-random-seed", "console-getty")
VARIABLES = ("HOME=/root", "PATH=/opt/rewind/bin:/usr/local/bin:/usr/sbin:/usr/bin")


def copy_root(source: Path, target: Path) -> Path:
    """Return a copy of a machine's files."""
    target.mkdir()
    target.chmod(0o755)
    for each in source.iterdir():
        run("cp", "--archive", *(["--link"] if each.name in LINKED else []), each, target)
    return target


class Machine:
    """A machine whose files are in `root`. `volumes` are in Docker's notation."""

    def __init__(self, host: str, root: Path, on_network: Sequence[str], volumes: Sequence[str]) -> None:
        self.host, self.root, self._on_network, self._volumes = host, root, on_network, volumes
        mount = run("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET").strip()
        own = Path("/proc/self/cgroup").read_text("utf-8").rpartition("0::")[2].strip()
        self._cgroup = Path(f"{mount}{own}/rewind-{os.getpid()}-{host}")
        self._bubblewrap: subprocess.Popen[bytes] | None = None
        self._init = 0
        run("systemctl", f"--root={root}", "--quiet", "mask", *(f"{name}.service" for name in MASKED))

    def boot(self) -> None:
        """Start systemd, and wait until it has started the enabled services."""
        self._cgroup.mkdir()
        words = ["bwrap", "--bind", self.root, "/", "--dev", "/dev", "--proc", "/proc", "--tmpfs", "/run"]
        words += ["--ro-bind", "/proc/sys", "/proc/sys", "--ro-bind", "/sys", "/sys"]
        words += ["--bind", self._cgroup, "/sys/fs/cgroup"]
        for source, target, *mode in (each.split(":") for each in self._volumes):
            (self.root / target.lstrip("/")).mkdir(parents=True, exist_ok=True)
            words += ["--ro-bind" if mode == ["ro"] else "--bind", source, target]
        words += ["--unshare-pid", "--unshare-ipc", "--unshare-uts", "--unshare-cgroup", "--hostname", self.host]
        words += ["--as-pid-1", "--clearenv", "--setenv", "container", "bwrap", "--info-fd", "1"]
        script = f'echo $$ >{self._cgroup}/cgroup.procs && exec "$@" /lib/systemd/systemd'
        command = ["sh", "-c", script, "sh", *self._on_network, *words]
        self._bubblewrap = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        with self._bubblewrap.stdout as info:
            self._init = json.loads(info.read())["child-pid"]
        until(lambda: Path(f"/proc/{self._init}/comm").read_text("utf-8") == "systemd\n")
        until(lambda: self.output("systemctl is-system-running --wait").strip() in ("running", "degraded"))

    def cut_power(self) -> None:
        """Kill all processes at once, if the machine runs."""
        if self._bubblewrap is not None:
            with suppress(ProcessLookupError):
                os.kill(self._init or self._bubblewrap.pid, SIGKILL)
            self._bubblewrap.wait()
            self._bubblewrap, self._init = None, 0
            run("find", self._cgroup, "-depth", "-type", "d", "-delete")

    def command(self, script: str) -> list[str]:
        """Return the command that runs a script in root's shell there."""
        enter = "nsenter", f"--target={self._init}", "--mount", "--pid", "--uts", "--ipc", "--net", "--root"
        return [*enter, "env", "--ignore-environment", "--chdir=/root", *VARIABLES, "bash", "-c", script]

    def shell(self, *lines: str) -> str:
        """Run lines that must all succeed, and return what they print."""
        return run(*self.command("\n".join(("set -e", *lines))))

    def output(self, line: str) -> str:
        """Return what a line prints, also if it fails."""
        return subprocess.run(self.command(f"{line} 2>&1"), capture_output=True, text=True, check=False).stdout

    def get(self, url: str, *options: str | Path) -> str:
        """Return the body of any answer at one of this machine's ports, or "" if there is none."""
        command = [*self._on_network, "curl", "--silent", "--noproxy", "*", *options, url]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def unit(self, name: str) -> dict[str, Any]:
        """Return a service's properties."""
        return dict(line.split("=", 1) for line in self.shell(f"systemctl show {name}").splitlines())


def ssh_function(machines: Sequence[Machine]) -> str:
    """Return a shell function that stands in for `ssh HOST SCRIPT`."""
    cases = (f'{each.host}) {shlex.join(each.command("")[:-1])} "$2" ;;' for each in machines)
    return f"ssh() {{ case $1 in {' '.join(cases)} esac; }}"


@contextmanager
def booted(hosts: Sequence[str], image: Path, folder: Path, volumes: Sequence[str]) -> Iterator[list[Machine]]:
    """Yield running copies of a machine, which know each other by name and reach nothing else."""
    with Network(map(str, range(len(hosts)))) as network, ExitStack() as stack:
        names = "".join(f"{network.address(str(number))} {host}\n" for number, host in enumerate(hosts))
        machines = []
        for number, host in enumerate(hosts):
            root = copy_root(image, folder / host)
            (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}", "utf-8")
            (root / "etc/hosts").chmod(0o644)
            (root / "etc/hostname").write_text(host, "utf-8")
            machines.append(machine := Machine(host, root, network.command(str(number)), volumes))
            stack.callback(machine.cut_power)
            machine.boot()
        try:
            yield machines
        finally:
            for machine in machines:
                print(machine.output("journalctl --no-pager --lines 30 --unit 'rewind*'"))  # noqa: T201 - after a failure
