"""Runs on slow disks, whose nodes do many turns during each sync, and power cuts that are aimed at those syncs.

A crash at a random time rarely falls between an early acknowledgement and the end of the sync that it should have
waited for. So a *power cut* waits until a leader commits entries while a majority of its voters is syncing. It strikes
just before the first of those syncs ends, when the clients have had the most time to get their answers.
"""

from dataclasses import replace

from rewind_cluster.raft.quorum import majority
from rewind_node.partition.replica import Replica
from simulator.faults import reverted_disks
from simulator.faults.fault_actions import ActiveFault, crash_for, crash_several
from simulator.host import Host
from simulator.plan import Plan
from simulator.randomness import source

KIND = "power-cut"
CHANCE = 0.25
AIMED_KINDS = ("crash-majority", "crash-all")
AIM_US = 1_000_000  # Without its moment, a power cut strikes after this time.
AIM_SLOWNESS = 8  # Meanwhile appends meet in a sync more often. Syncs stay below `OVERLAP_US_MAX`.


def with_slow_syncs(plan: Plan) -> Plan:
    """Return a plan as campaigns run it: sometimes on slow disks, and then with aimed power cuts.

    Runs with slowness make disks slow by themselves. Those with reverted disks need their crashes on time.
    """
    if plan.shape.slow or source(plan.seed, "slow syncs").random() >= CHANCE:
        return plan
    aimed = () if plan.seed in reverted_disks.SEEDS else AIMED_KINDS
    faults = tuple(replace(fault, kind=KIND) if fault.kind in aimed else fault for fault in plan.faults)
    return replace(plan, shape=replace(plan.shape, slow_syncs=True), faults=faults)


class PowerCut:
    """A crash of the fault's hosts and of the syncing voters, which loses all that they are syncing."""

    def __init__(self, it: ActiveFault) -> None:
        self._it = it
        self._world = it.world
        self._healings = it.world.healings
        self._commits: dict[Replica, int] = {}
        self._is_aiming = True

    def begin(self) -> None:
        """Slow the disks down further, and watch the leaders."""
        world = self._world
        for host in world.hosts:
            host.engine.slowness = max(host.engine.slowness, AIM_SLOWNESS)
        world.turn_listeners.append(self._after_turn)
        world.at(world.now_us + AIM_US, self._end)

    def _after_turn(self, host: Host) -> None:
        assert host.node is not None
        for replica in host.node.state.replicas.values() if self._is_aiming else ():
            raft = replica.raft
            before, self._commits[replica] = self._commits.get(replica, raft.commit), raft.commit
            if not raft.led_term or raft.commit == before:
                continue
            voters = {member.node for member in raft.membership.members.values() if member.voter}
            running = (each for each in self._world.hosts if each.up and each.node_id in voters)
            syncing = [each for each in running if each.engine.sync_end_us > host.busy_us]
            if len(syncing) >= majority(len(voters)):
                self._is_aiming = False
                self._world.at(min(each.engine.sync_end_us for each in syncing) - 1, self._strike, syncing)
                return

    def _strike(self, syncing: list[Host]) -> None:
        if self._healings != self._world.healings:
            return
        self._world.triggered[KIND] += 1
        self._restore_disks()
        for host in *syncing, *self._it.hosts:
            crash_for(host, self._it.fault.for_us, notice=False, torn=False)

    def _end(self) -> None:
        self._world.turn_listeners.remove(self._after_turn)
        if self._is_aiming and self._healings == self._world.healings:
            self._restore_disks()
            crash_several(self._it)

    def _restore_disks(self) -> None:
        for host in self._world.hosts:
            if host.engine.slowness == AIM_SLOWNESS:
                host.engine.slowness = 1
