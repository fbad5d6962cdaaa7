"""What nodes write into their logs of each partition's members and leaders, and what that comes to.

The rule: a leader tells of a change when it proposes it, some milliseconds before it is committed.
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
    """Who leads a partition, and when the first node knew."""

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


def changes_told_by(nodes: Iterable[LocalNode]) -> GroupChanges:
    """Return the changes that nodes have told of."""
    clocks_apart_s = time.time() - time.monotonic()
    return changes_in(
        (line for node in nodes for line in node.log_file.read_text(errors="replace").splitlines()), clocks_apart_s
    )


def changes_in(lines: Iterable[str], clocks_apart_s: float) -> GroupChanges:
    """Return the changes that stand in lines of logs; `clocks_apart_s`: the wall clock less the monotonic one."""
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
    """Yield the beginning and the end of each joint membership; one that still lasts is left out."""
    for group in _by_partition(changes):
        yield from ((begun, ended) for begun, ended in pairwise(group) if begun.joint)


def vote_changes(changes: Sequence[MembersChange]) -> list[MembersChange]:
    """Return the changes that gave or took votes."""
    return [change for both in _joint_ones(changes) for change in both]


def joint_spans_s(changes: Sequence[MembersChange]) -> list[float]:
    """Return for how long each time a group needed a majority of its old voters and one of its new ones."""
    return [ended.at_s - begun.at_s for begun, ended in _joint_ones(changes)]


def count_copies(changes: Sequence[MembersChange]) -> int:
    """Return how many replicas of partitions with events were begun anew on a node."""
    copies = 0
    for group in _by_partition([change for change in changes if change.partition != CONTROL]):
        known: set[str] = set()
        for change in group:
            copies += len(set(change.learners) - known)
            known = {*change.voters, *change.learners}
    return copies


def least_moves(replicas: Sequence[int], nodes: int) -> int:
    """Return how many replicas must move at least until so many nodes have as many as the next, or one more."""
    share, more = divmod(sum(replicas), nodes)
    counts = sorted(replicas, reverse=True)
    return sum(max(0, count - share - (rank < more)) for rank, count in enumerate(counts))
