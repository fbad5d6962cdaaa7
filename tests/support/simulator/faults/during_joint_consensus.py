"""Faults during joint consensus: they wait for it, in partition 0 too, and hit two voters at once.

Joint consensus lasts a few milliseconds. Small runs from `FIRST_SEED` on have these faults. They have their own random
source, so earlier seeds are unaffected.
"""

from rewind_cluster.raft.membership import Membership
from simulator.faults import elastic, fault_actions
from simulator.faults.during_move import FaultDuringMove
from simulator.faults.fault_actions import ActiveFault
from simulator.host import Host

FIRST_SEED = 200_001
KIND = "crossfire"
DELAYS_US = (0, 0, 2_000, 20_000)  # at most, after the proposal: before it has left, and when it may have ended
ABSENCES = (fault_actions.crash, fault_actions.cut_off, fault_actions.pause)


class FaultDuringJointConsensus(FaultDuringMove):
    """One voter loses its disk while another is away, or the voters are cut in two."""

    def _after_turn(self, host: Host) -> None:
        if self._over or host.node is None:
            return
        led = (replica.raft.membership for replica in host.node.state.replicas.values() if replica.leading)
        if joint := next((membership for membership in led if membership.joint), None):
            world, random = self._world, self._it.random
            self._struck = True
            world.triggered[KIND] += 1
            world.at(world.now_us + random.randint(0, random.choice(DELAYS_US)), self._strike, joint)

    def _strike(self, joint: Membership) -> None:
        it, nodes = self._it, {joint.members[voter].node for voter in joint.voters}
        voters = [host for host in self._world.hosts if host.node_id in nodes]
        it.random.shuffle(voters)
        self._world.note("ambush", fault=KIND, voters=[host.name for host in voters])
        if self._healings != self._world.healings:
            return
        if it.random.random() < 0.5:
            fault_actions.cut_apart(it, voters[: len(voters) // 2], voters[len(voters) // 2 :])
            return
        for host, strike in zip(voters, (elastic.replace_disk, it.random.choice(ABSENCES)), strict=False):
            it.hosts = [host]
            strike(it)


def arm_fault(it: ActiveFault) -> None:
    """Arm a fault that fires during joint consensus."""
    FaultDuringJointConsensus(it).begin()
