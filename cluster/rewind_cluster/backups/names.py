"""File names in a repository: `CLUSTER/CHAIN/TIME-NUMBER-ID-PARENT`.

A *chain* is a full backup with its increments. Each name has the ID of its *parent*, the file that it continues, so a
listing alone shows a chain's branches and missing files. Names sort by `TIME`, the newest *recovery point* so far: a
time up to which the chain has all events.
"""

import re
import sys
from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple

from rewind_cluster.util.formatting import EPOCH, MICROSECOND, shown_time

RandomBytes = Callable[[int], bytes]  # Programs pass `os.urandom`, and tests a seeded source.

ID_BYTES = 8
NO_PARENT = "00" * ID_BYTES
NO_TIME = "00000000T000000.000000Z"  # A full backup's files have this time until its recovery point.
_TIME = r"\d{8}T\d{6}\.\d{6}Z"
_CHAIN_FOLDER = re.compile(rf"([0-9A-Za-z_-]{{1,64}})/({_TIME}-[0-9a-f]{{8}})/([^/]+)", re.ASCII)
_FILE = re.compile(rf"({_TIME})-(\d{{10}})-([0-9a-f]{{16}})-([0-9a-f]{{16}})", re.ASCII)


class FileName(NamedTuple):
    """The name of a backup file.

    `time_us` is the file's recovery point, or else its parent's, and 0 before the first one. `number` counts from 1.
    """

    cluster_id: str
    chain: str
    time_us: int
    number: int
    id: str
    parent: str

    @property
    def path(self) -> str:
        """The path relative to the repository."""
        return f"{self.cluster_id}/{self.chain}/{_time_text(self.time_us)}-{self.number:010}-{self.id}-{self.parent}"

    @property
    def parent_pattern(self) -> str:
        """The parent's path, with `*` for the parts that this name does not contain."""
        return f"{self.cluster_id}/{self.chain}/*-{self.number - 1:010}-{self.parent}-*"

    @classmethod
    def parse(cls, path: str) -> FileName | None:
        """Return the name in a path, or None if it is not that of a backup file."""
        if not (parts := split_path(path)) or not (found := _FILE.fullmatch(parts[2])):
            return None
        try:
            time_us = _parse_time(found[1])
        except ValueError:
            return None
        # A listing can have a million names, which all repeat the first two parts.
        name = cls(sys.intern(parts[0]), sys.intern(parts[1]), time_us, int(found[2]), found[3], found[4])
        is_consistent = name.number >= 1 and (name.number == 1) == (name.parent == NO_PARENT) and name.path == path
        return name if is_consistent else None


def split_path(path: str) -> tuple[str, str, str] | None:
    """Return the cluster ID, chain and last part of a path, or None if it is not in a chain's folder."""
    found = _CHAIN_FOLDER.fullmatch(path)
    return (found[1], found[2], found[3]) if found else None


def new_chain(cluster_time_us: int, random_bytes: RandomBytes) -> str:
    """Return the name of a chain that starts at this timestamp of the cluster."""
    return f"{_time_text(cluster_time_us)}-{random_bytes(4).hex()}"


def chain_start_us(chain: str) -> int:
    """Return the timestamp in a chain's name, or 0 if it is not a valid time."""
    try:
        return _parse_time(chain[: len(NO_TIME)])
    except ValueError:
        return 0


def _time_text(time_us: int) -> str:
    return shown_time(time_us).replace("-", "").replace(":", "") if time_us else NO_TIME


def _parse_time(text: str) -> int:
    time_us = 0 if text == NO_TIME else (datetime.fromisoformat(text) - EPOCH) // MICROSECOND
    if time_us < 0:
        raise ValueError("a time before 1970")
    return time_us
