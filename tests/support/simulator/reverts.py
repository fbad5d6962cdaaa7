"""The checks for disks that go back in time. The first two hold in every run.

* No node is marked as outdated unless its disk was reverted, or a clone of it has run. No replica is marked as diverged
  unless there is a second history.
* A node discards its data only if the sound nodes are a majority of every partition.
* After all faults, a reverted node rejoins by itself. An original that returns after its copy needs no new replicas.
* The holder of a first history keeps its committed entries when it returns to a second one.

`simulator.lost_events` has the checks for readers.
"""

from collections.abc import Iterator
from typing import Any

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_node.storage.log.store import NodeStore
from simulator.clients.workload import Workload
from simulator.faults.kinds import heal_all
from simulator.faults.tolerance import is_majority_without
from simulator.findings import DISCARDED_TOO_SOON, FALSE_ALARM, LAST_COPY_LOST, NEEDLESS_REPAIR, NO_REJOIN, Finding
from simulator.health import DELAY_US
from simulator.host import DISCARDED, Host
from simulator.lost_events import Readers
from simulator.world import World

OUTDATED = "the data directory has gone back in time"
DIVERGED = "a replica has diverged from its leader"
QUARANTINED = "a replica is damaged and under quarantine"
UNREPAIRABLE = "a replica cannot be repaired"
REJOINS_US = 20_000_000  # elections, followers that catch up, and then the node's own wait
SECOND_HISTORY_US = DELAY_US + 3_000_000  # so that the health check can judge it


class RevertChecker:
    """Judges what nodes log about their data directories. `findings` holds the first violation of each kind."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._found: dict[str, Finding] = {}
        world.listeners.append(self._heard)

    @property
    def findings(self) -> list[Finding]:
        """The violations so far."""
        return list(self._found.values())

    def _heard(self, host: Host, event: str, facts: dict[str, Any]) -> None:
        world = self._world
        if event == OUTDATED:
            world.tally["outdated nodes"] += 1
            was_cloned = any(clone.node_id == host.node_id for clone in world.clones)
            if host.node_id not in world.reverted and not was_cloned:
                self._note(FALSE_ALARM, f"{host.name} is marked as outdated: {facts}")
        elif event == DIVERGED:
            world.tally["diverged replicas"] += 1
            if not world.has_second_history:
                self._note(FALSE_ALARM, f"a replica on {host.name} is marked as diverged: {facts}")
        elif event == UNREPAIRABLE and host.node_id in world.replaced_by_copies and not host.engine.flips:
            self._note(NO_REJOIN, f"{host.name} does not get the entries that its copy has acknowledged: {facts}")
        elif event == QUARANTINED and not (host.engine.flips or world.reverted or world.clones):
            # A repair rebuilds the indexes, and would so hide a bug in writing them.
            self._note(NEEDLESS_REPAIR, f"no bit has flipped on {host.name}: {facts}")
        elif event == DISCARDED:
            world.tally["discarded directories"] += 1
            unsound = [each for each in world.hosts if each is host or each.node_id in world.reverted]
            if not is_majority_without(world, unsound):
                self._note(DISCARDED_TOO_SOON, f"{host.name} has discarded its data without a sound majority")

    def _note(self, kind: str, text: str) -> None:
        self._found.setdefault(kind, Finding(kind, f"{self._world.now_us / 1e6:.3f} s: {text}"))


def check_rejoining(world: World) -> Iterator[Finding]:
    """Wait until each reverted node has started again with an empty disk."""

    def waiting() -> list[str]:
        return [host.name for host in world.hosts if host.node_id in world.reverted]

    if not world.run_while(waiting, world.now_us + REJOINS_US):
        yield Finding(NO_REJOIN, f"{waiting()} did not rejoin within {REJOINS_US // 1_000_000} s")


def check_second_history(world: World, workload: Workload, readers: Readers) -> Iterator[Finding]:
    """End a run with two histories, to which the usual checks do not apply."""
    heal_all(world)
    workload.resume()
    workload.hurry_consumers()
    world.run_until(world.now_us + SECOND_HISTORY_US)
    for host, entries in world.last_copies.items():
        for partition, (index, digest) in entries.items():
            if all(_digest_at(each, partition, index) != digest for each in world.hosts):
                yield Finding(LAST_COPY_LOST, f"{host.name} no longer has entry {index} of partition {partition}")
    yield from readers.untold()


def _digest_at(host: Host, partition: int, index: int) -> bytes | None:
    try:
        with host.engine.cache.blocking():
            entry = Entry.decode(NodeStore(host.engine).entry(partition, index))
    except DamagedError, KeyError:  # A disk that was emptied has no such table.
        return None
    return host.world.uncompacted.history(entry.digest, index)[0].digest
