"""CPU quotas and memory limits, through cgroups of version 1 or 2. Only cgroups that were created here are changed."""

import errno
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from rewind.bench.fleet import BenchError

PERIOD_US = 10_000  # short, so that a throttled node pauses for milliseconds and no election timer fires
QUOTA_US_MIN = 1000  # The kernel accepts no less.
REMOVE_TIMEOUT_S = 10.0  # a node's HTTP process exits shortly after the node
POLL_S = 0.05


def hierarchy(mounts: str, controller: str) -> Path:
    """Return where a controller is mounted, given the text of /proc/mounts."""
    rows = [line.split() for line in mounts.splitlines()]
    found = [row[1] for row in rows if row[2] == "cgroup" and controller in row[3].split(",")]
    found += [row[1] for row in rows if row[2] == "cgroup2"]
    if not found:
        raise BenchError(f"no cgroup file system with the controller {controller} is mounted; this benchmark needs one")
    return Path(found[0])


def own_cgroup(controller: str) -> Path:
    """Return the cgroup that this process is in."""
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {name: path for _, names, path in rows for name in names.split(",")}  # Version 2 has the empty name.
    return hierarchy(Path("/proc/mounts").read_text(), controller) / (paths.get(controller) or paths[""]).lstrip("/")


def set_quota(group: Path, share: float | None) -> None:
    """Limit a cgroup to a share of one core, or lift its limit."""
    quota_us = None if share is None else round(share * PERIOD_US)
    if (group / "cpu.max").exists():
        (group / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us or -1))


class Cgroups:
    """A cgroup of this run below `parent`, with a child for each limit. All are removed at the end."""

    controller: str
    limits: str  # the kind of limits, for messages
    limit_file_v1: str

    def __init__(self, parent: Path) -> None:
        self._top = parent / f"rewind-benchmark-{os.getpid()}"
        self._groups: list[Path] = []

    def __enter__(self) -> Self:
        parent, controller = self._top.parent, self.controller
        is_v2 = (parent / "cgroup.subtree_control").exists()
        if is_v2 and controller not in (parent / "cgroup.subtree_control").read_text().split():
            advice = f"write +{controller} to its cgroup.subtree_control"
            raise BenchError(f"{parent} gives its children no {self.limits}; {advice}")
        if not is_v2 and not (parent / self.limit_file_v1).exists():
            raise BenchError(f"{parent} is not a cgroup with {self.limits}; name one with --cgroup")
        with ExitStack() as undo:
            try:
                self._top.mkdir()
            except OSError as error:
                advice = "run as root, or name a cgroup of your own with --cgroup"
                raise BenchError(f"cannot create a cgroup in {parent} ({error.strerror}); {advice}") from error
            undo.callback(self._top.rmdir)
            if is_v2:
                (self._top / "cgroup.subtree_control").write_text(f"+{controller}")
            undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        deadline_s = time.monotonic() + REMOVE_TIMEOUT_S
        for group in (*self._groups, self._top):
            while group.exists():
                try:
                    group.rmdir()
                except OSError as error:
                    if error.errno != errno.EBUSY or time.monotonic() > deadline_s:
                        raise
                    time.sleep(POLL_S)

    def _new_group(self) -> Path:
        group = self._top / str(len(self._groups))
        group.mkdir()
        self._groups.append(group)
        return group


class CpuQuotas(Cgroups):
    """CPU quotas for running processes."""

    controller, limits, limit_file_v1 = "cpu", "CPU quotas", "cpu.cfs_quota_us"

    def group_of(self, pids: Iterable[int]) -> Path:
        """Move processes into a new cgroup, and return it for `set_quota`."""
        group = self._new_group()
        for pid in pids:
            (group / "cgroup.procs").write_text(str(pid))
        return group


class MemoryLimits(Cgroups):
    """Memory limits for new processes. They include the page cache that those processes fill."""

    controller, limits, limit_file_v1 = "memory", "memory limits", "memory.limit_in_bytes"

    @classmethod
    def default_parent(cls) -> Path:
        """Return this process's cgroup, so that its limit still holds. In version 2 that can have no children."""
        own = own_cgroup(cls.controller)
        return own.parent if (own / "memory.max").exists() else own

    @contextmanager
    def limiting(self, size_bytes: int) -> Iterator[None]:
        """Give the processes that the block starts one limit together. They inherit this process's cgroup."""
        own, group = own_cgroup(self.controller), self._new_group()
        (group / ("memory.max" if (group / "memory.max").exists() else self.limit_file_v1)).write_text(str(size_bytes))
        (group / "cgroup.procs").write_text(str(os.getpid()))
        try:
            yield
        finally:
            (own / "cgroup.procs").write_text(str(os.getpid()))
