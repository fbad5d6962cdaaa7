"""Fault kinds, their requirements, and the `World` that they act on.

A kind's `course` is a generator: it injects the fault, yields the seconds to wait, and heals the fault. The harness
always runs it to its end, so every fault is healed.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from typing import Any

from chaos.fleet import Fleet
from chaos.network import Network
from chaos.nodes import ChaosNode, Cluster

Course = Generator[float]


class Capability(StrEnum):
    """A capability that some faults require, and that a machine or a run can lack."""

    NAMESPACES = "network namespaces"
    LOOP_DISK = "loop-mounted ext4"
    MOUNT = "mounted tmpfs"
    SHIM = "preloaded libraries"
    STRACE = "strace"
    MOVES = "replicas that move"


@dataclass(slots=True)
class World:
    """The targets of faults. `note` logs a step. `damaged` holds the corrupted node, if there is one."""

    cluster: Cluster
    fleet: Fleet
    network: Network | None
    note: Callable[[str], None]
    damaged: list[ChaosNode] = field(default_factory=list)
    steady: bool = True  # no monotonic clock went too fast
    wall_changed: bool = False  # a wall clock has jumped in either direction, which delays retention by age
    wall_jumped: bool = False  # a wall clock was ahead, which may have carried timestamps with it
    strikes: list[tuple[str, bool]] = field(
        default_factory=list
    )  # faults aimed at a replica copy, and whether each hit

    @property
    def links(self) -> Network:
        """The network. It exists whenever a fault that requires it runs."""
        assert self.network is not None
        return self.network

    def pick(self, random: Random, count: int = 1) -> list[ChaosNode]:
        """Return `count` random nodes. The first is often the leader of a partition."""
        nodes = list(self.cluster.alive)
        random.shuffle(nodes)
        if random.random() < 0.6:
            partition = random.randint(0, self.cluster.partitions)
            leader = self.cluster.leaders().get(partition)
            nodes.sort(key=lambda node: node.name != leader)
        return nodes[:count]

    @property
    def majority(self) -> int:
        """The size of a majority."""
        return len(self.cluster.members) // 2 + 1


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. Faults of the same `area` never overlap. `seconds` is the range of its duration."""

    name: str
    area: str
    seconds: tuple[float, float]
    course: Callable[[World, Random, float], Course]
    needs: Capability | None = None


@dataclass(slots=True)
class Fault:
    """One fault of a plan, and when it ran. `at_s` counts from the start of the run."""

    number: int
    kind: Kind
    at_s: float
    for_s: float
    seed: str
    begun_us: int = 0
    healed_us: int = 0
    story: list[str] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        """Return it for a report."""
        return {
            "number": self.number,
            "kind": self.kind.name,
            "at_s": round(self.at_s, 1),
            "for_s": round(self.for_s, 1),
            "begun_us": self.begun_us,
            "healed_us": self.healed_us,
            "took_s": round((self.healed_us - self.begun_us) / 1e6, 1),
            "story": self.story,
        }


def names(nodes: list[ChaosNode]) -> str:
    """Return the nodes' names, sorted and separated by commas."""
    return ", ".join(sorted(node.name for node in nodes))
