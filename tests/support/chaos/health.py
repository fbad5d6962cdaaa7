"""The promise of `all is well`, checked against what the harness knows.

If a node has said `all is well` for `DELAY_S`, there was a moment in that time at which each partition would have
survived the loss of any one node with its disk, and of any one zone where the nodes allow that.

The harness knows which processes run, which connections it has cut, and which disks it has emptied. From a node it
takes only facts about that node itself: its ID, how far it has applied each log, and the voters of the partitions
that it leads. It never uses what one node reports about another's health.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple, Self

from chaos.faults.kinds import World
from chaos.nodes import ChaosNode
from chaos.placement import Status
from rewind_node.exits import RemovedNodeError

DELAY_S = 10.0  # as docs/operate/monitoring.md states it
POLL_S = 0.5
FRESH_S = 2.0  # an older answer proves nothing about a node's progress


class Answer(NamedTuple):
    """A node's status, when it was computed, and since when all its answers have said `all is well`."""

    status: Status
    at_s: float
    well_since_s: float | None


@dataclass(frozen=True, slots=True)
class Voter:
    """A voter as the harness knows it. `defect`: why it could take no part in a commit now, or ""."""

    name: str
    defect: str = ""
    zone: str = ""


def weaknesses(voters: Collection[Voter], connects: Callable[[str, str], bool]) -> list[str]:
    """Return why the loss of one node would leave a partition without a quorum; empty if it would not."""
    sound = [voter.name for voter in voters if not voter.defect]

    def survives(lost: str) -> bool:
        left = [name for name in sound if name != lost]
        return any(
            2 * sum(other == leader or connects(leader, other) for other in left) > len(voters) for leader in left
        )

    if all(survives(voter.name) for voter in voters):
        return []
    reasons = [f"{voter.name} {voter.defect}" for voter in voters if voter.defect]
    reasons += [
        f"{a} and {b} are not connected both ways" for a, b in combinations(sorted(sound), 2) if not connects(a, b)
    ]
    return reasons or [f"there are only {len(voters)} voters"]


def zone_weaknesses(voters: Collection[Voter], zones: Collection[str]) -> list[str]:
    """Return the zone that holds a majority of the voters, if nodes in `zones`, one each, allow a placement without."""

    def crowded(chosen: Collection[str]) -> list[str]:
        return [zone for zone, count in Counter(chosen).items() if zone and 2 * count > len(chosen)]

    if all(map(crowded, combinations(zones, len(voters)))):
        return []
    return [f"zone {zone} holds a majority of the voters" for zone in crowded([voter.zone for voter in voters])]


class HealthWatch:
    """Asks each node in a thread of its own, because a stopped one answers late. Call `judge` repeatedly.

    `checked_s`: for how long a weakness had outlasted the delay, so that `all is well` would have been a finding.
    """

    def __init__(self, world: World) -> None:
        self.findings: dict[str, tuple[float, float]] = {}  # with the period of each
        self.checked_s = 0.0
        self._world = world
        self._answers: dict[str, Answer] = {}  # the last of each machine
        self._machines: dict[str, ChaosNode] = {}  # by the ID of a node that has answered there
        self._voters: dict[int, tuple[int, list[str]]] = {}  # by partition: its newest leader's term, and node IDs
        self._targets: dict[tuple[int, str], int] = {}  # what was committed when a replica was first seen behind
        self._weak_since_s: dict[str, float] = {}
        self._judged_s = time.monotonic()
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._poll, args=(node,)) for node in world.cluster.nodes]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _poll(self, node: ChaosNode) -> None:
        since_s: float | None = None
        while not self._stopping.wait(POLL_S):
            asked_s = time.monotonic()
            status = self._world.cluster.status_of(node) if node.running else None
            if status is None:
                since_s = None
                continue
            since_s = (since_s or time.monotonic()) if status["well"] else None
            self._answers[node.name] = Answer(status, asked_s - status["age_ms"] / 1000, since_s)

    def judge(self) -> None:
        """Compare the nodes' claims with what the harness knows."""
        now_s, answers = time.monotonic(), dict(self._answers)
        self._weak_since_s = {text: self._weak_since_s.get(text, now_s) for text in self._weaknesses(answers, now_s)}
        if now_s - min(self._weak_since_s.values(), default=now_s) > DELAY_S:
            self.checked_s += now_s - self._judged_s
        self._judged_s = now_s
        for name, answer in answers.items():
            for text, weak_since_s in self._weak_since_s.items():
                since_s = max(weak_since_s, answer.well_since_s or now_s)
                if answer.at_s - since_s > DELAY_S:
                    self.findings[f"{name} says for over {DELAY_S:.0f} s that all is well, but {text}"] = since_s, now_s

    def _weaknesses(self, answers: Mapping[str, Answer], now_s: float) -> Iterator[str]:
        cluster, network = self._world.cluster, self._world.network
        for name, (status, *_) in answers.items():
            self._machines[status["node_id"]] = cluster.node(name)
            for row in status["partitions"]:
                if row["leader_id"] == status["node_id"] and row["term"] >= self._voters.get(row["partition"], (0,))[0]:
                    voters = [each["node_id"] for each in row["replicas"] if each["voter"]]
                    self._voters[row["partition"]] = row["term"], voters
        joined = {name for name, answer in answers.items() if answer.status["ready"]}
        staying = [node for node in cluster.alive if node.name in joined and RemovedNodeError.code not in node.excuses]
        for partition, (_, voters) in self._voters.items():
            if not self._machines.keys() >= set(voters):
                continue  # a new node has not answered yet
            known = [self._voter(partition, node_id, answers, now_s) for node_id in voters]
            found = weaknesses(known, network.connects if network else lambda *_: True)
            found += zone_weaknesses(known, [node.zone for node in staying])
            yield from (f"in partition {partition} {text}" for text in found)

    def _voter(self, partition: int, node_id: str, answers: Mapping[str, Answer], now_s: float) -> Voter:
        node = self._machines[node_id]
        answer = answers[node.name]
        if answer.status["node_id"] != node_id or answer.at_s < node.emptied_s:
            return Voter(f"the former {node.name}", "has lost its disk", node.zone)
        if not node.running or node.stopped:
            return Voter(node.name, "does not run", node.zone)
        if now_s - answer.at_s > FRESH_S:
            return Voter(node.name, "", node.zone)
        applied, target = _applied(answer.status, partition), self._targets.get((partition, node_id), 0)
        if applied >= target:
            target = max(_applied(each.status, partition) for each in answers.values())
            self._targets[partition, node_id] = target
        return Voter(node.name, f"lacks entry {target}" if applied < target else "", node.zone)


def _applied(status: Status, partition: int) -> int:
    """Return how far the answering node has applied a partition's log, 0 if it has no replica."""
    replicas = [each for row in status["partitions"] if row["partition"] == partition for each in row["replicas"]]
    return next((each["applied"] or 0 for each in replicas if each["node_id"] == status["node_id"]), 0)
