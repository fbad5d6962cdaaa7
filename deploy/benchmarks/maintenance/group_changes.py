"""Membership and leader changes of partitions, parsed from the nodes' logs, and figures derived from them.

A leader logs a change when it proposes it, some milliseconds before it is committed.
"""

import re
import time
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from itertools import groupby, pairwise
from typing import NamedTuple

from rewind_cluster.names import CONTROL
from rewind_node.local.local_cluster import LocalNode

LINE = re.compile(r"(\S+Z) \[\w+ *\] (a partition's replicas change|leader) {2,}(.*)")
VALUE = re.compile(r"(\w+)=(\[.*?\]|\S+)")


class MembersChange(NamedTuple):
    """The members of a partition's group from a moment on, by the machine's monotonic clock."""

    partition: int
    at_s: float
    voters: tuple[str, ...]
    learners: tuple[str, ...]
    joint: bool


class LeaderChange(NamedTuple):
    """A partition's new leader, and when the first node logged it."""

    partition: int
    term: int
    at_s: float
    leader: str


class GroupChanges(NamedTuple):
    """All changes, by partition and in order."""

    members: list[MembersChange]
    leaders: list[LeaderChange]

    def between(self, from_s: float, until_s: float) -> "GroupChanges":
        """Return the changes within a time."""
        return GroupChanges(
            [each for each in self.members if from_s <= each.at_s < until_s],
            [each for each in self.leaders if from_s <= each.at_s < until_s],
        )


def changes_logged_by(nodes: Iterable[LocalNode]) -> GroupChanges:
    """Return the changes that the nodes have logged."""
    clocks_apart_s = time.time() - time.monotonic()
    return changes_in(
        (line for node in nodes for line in node.log_file.read_text(errors="replace").splitlines()), clocks_apart_s
    )


def changes_in(lines: Iterable[str], clocks_apart_s: float) -> GroupChanges:
    """Return the changes found in log lines. `clocks_apart_s`: the wall clock minus the monotonic one."""
    members: list[MembersChange] = []
    leaders: dict[tuple[int, int], LeaderChange] = {}
    for found in filter(None, map(LINE.match, lines)):
        values = dict(VALUE.findall(found[3]))
        partition, at_s = int(values["partition"]), datetime.fromisoformat(found[1]).timestamp() - clocks_apart_s
        if found[2] == "leader":
            change = LeaderChange(partition, int(values["term"]), at_s, values["leader"])
            leaders[change[:2]] = min(change, leaders.get(change[:2], change))
        else:
            voters, learners = _names(values["voters"]), _names(values["learners"])
            members.append(MembersChange(partition, at_s, voters, learners, joint="old_voters" in values))
    return GroupChanges(sorted(members), sorted(leaders.values()))


def _names(text: str) -> tuple[str, ...]:
    return tuple(re.findall(r"'([^']*)'", text))


def _by_partition(changes: Sequence[MembersChange]) -> Iterator[list[MembersChange]]:
    return (list(each) for _, each in groupby(changes, key=lambda change: change.partition))


def _joint_ones(changes: Sequence[MembersChange]) -> Iterator[tuple[MembersChange, MembersChange]]:
    """Yield the start and the end of each completed joint consensus."""
    for group in _by_partition(changes):
        yield from ((begun, ended) for begun, ended in pairwise(group) if begun.joint)


def vote_changes(changes: Sequence[MembersChange]) -> list[MembersChange]:
    """Return the changes of the voter set."""
    return [change for both in _joint_ones(changes) for change in both]


def joint_spans_s(changes: Sequence[MembersChange]) -> list[float]:
    """Return the duration of each joint consensus."""
    return [ended.at_s - begun.at_s for begun, ended in _joint_ones(changes)]


def count_copies(changes: Sequence[MembersChange]) -> int:
    """Return how many new replicas of data partitions were created."""
    copies = 0
    for group in _by_partition([change for change in changes if change.partition != CONTROL]):
        known: set[str] = set()
        for change in group:
            copies += len(set(change.learners) - known)
            known = {*change.voters, *change.learners}
    return copies


def least_moves(replicas: Sequence[int], nodes: int) -> int:
    """Return the fewest replica moves after which the counts of `nodes` nodes differ by at most one."""
    share, more = divmod(sum(replicas), nodes)
    counts = sorted(replicas, reverse=True)
    return sum(max(0, count - share - (rank < more)) for rank, count in enumerate(counts))
