"""CPU quotas for processes, through cgroups of version 1 or 2. Only cgroups that were created here are changed."""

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


def cpu_hierarchy(mounts: str) -> Path:
    """Return where the CPU controller is mounted, given the text of /proc/mounts."""
    rows = [line.split() for line in mounts.splitlines()]
    found = [row[1] for row in rows if row[2] == "cgroup" and "cpu" in row[3].split(",")]
    found += [row[1] for row in rows if row[2] == "cgroup2"]
    if not found:
        raise BenchError(
            "no cgroup file system with the CPU controller is mounted; this benchmark needs Linux with one"
        )
    return Path(found[0])


def set_quota(group: Path, share: float | None) -> None:
    """Limit a cgroup to a share of one core, or lift its limit."""
    quota_us = None if share is None else round(share * PERIOD_US)
    if (group / "cpu.max").exists():
        (group / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us or -1))


class CpuQuotas:
    """A cgroup of this run below `parent`, with a child for each quota. All are removed at the end."""

    def __init__(self, parent: Path) -> None:
        self._top = parent / f"rewind-scale-out-{os.getpid()}"
        self._groups: list[Path] = []

    def __enter__(self) -> Self:
        parent = self._top.parent
        is_v2 = (parent / "cgroup.subtree_control").exists()
        if is_v2 and "cpu" not in (parent / "cgroup.subtree_control").read_text().split():
            raise BenchError(f"{parent} gives its children no CPU controller; write +cpu to its cgroup.subtree_control")
        if not is_v2 and not (parent / "cpu.cfs_quota_us").exists():
            raise BenchError(f"{parent} is not a cgroup with CPU quotas; name one with --cgroup")
        with ExitStack() as undo:
            try:
                self._top.mkdir()
            except OSError as error:
                advice = "run as root, or name a cgroup of your own with --cgroup"
                raise BenchError(f"cannot create a cgroup in {parent} ({error.strerror}); {advice}") from error
            undo.callback(self._top.rmdir)
            if is_v2:
                (self._top / "cgroup.subtree_control").write_text("+cpu")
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

    @contextmanager
    def limited(self, pids: Iterable[int], share: float) -> Iterator[None]:
        """Limit processes together to a share of one core. Afterwards they can shut down at full speed."""
        group = self._top / str(len(self._groups))
        group.mkdir()
        self._groups.append(group)
        set_quota(group, share)
        try:
            for pid in pids:
                (group / "cgroup.procs").write_text(str(pid))
            yield
        finally:
            set_quota(group, None)
