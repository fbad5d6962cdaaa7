"""The remains of a disaster: copies of disks and of the repository, taken while the old cluster runs on."""

from dataclasses import dataclass

from simulator.disasters.memory_repository import MemoryRepository
from simulator.disasters.plans import CLEAN_STOP, LATE_RECOVERY, LOST_MAJORITY, ROLLBACK
from simulator.disk import FaultyEngine, Stopwatch
from simulator.faults.fault_actions import ActiveFault, cut_apart
from simulator.host import Host
from simulator.plan import Fault
from simulator.world import World

RESTART_US = 100_000
STILL_ISOLATED_US = 1_500_000  # This lets the others replace the entries that a cut-off leader has not replicated.


@dataclass(frozen=True, slots=True)
class Disk:
    """A copy of a host's disk, with the settings of its node."""

    engine: FaultyEngine
    name: str
    node_id: str
    labels: dict[str, str]


class Remains:
    """The copies for one disaster, which are taken when its time comes. `disks` and `lost` are by host number."""

    def __init__(self, world: World, fault: Fault, circumstances: set[str], repository: MemoryRepository) -> None:
        self.fault = fault
        self.circumstances = circumstances
        self.disks: dict[int, Disk] = {}
        self.lost: dict[int, Disk] = {}
        self.files: dict[str, bytes] = {}
        self._world = world
        self._repository = repository
        self._random = ActiveFault(world, fault).random
        if fault.kind == LOST_MAJORITY and fault.for_us:
            world.at(fault.at_us - fault.for_us, self._isolate)
        spread_us = fault.for_us if fault.kind == ROLLBACK else 0
        for host in world.hosts[: world.shape.nodes + world.shape.late_nodes]:
            world.at(fault.at_us - self._random.randint(0, spread_us), self._copy_disk, host)
        world.at(fault.at_us, self._copy_repository)

    def _isolate(self) -> None:
        world, fault = self._world, self.fault
        isolation = Fault(world.now_us, "cut-off", fault.nodes[:1], fault.for_us + STILL_ISOLATED_US, fault.choice)
        it = ActiveFault(world, isolation)
        world.note("fault", fault=isolation.kind, nodes=isolation.nodes, for_us=isolation.for_us)
        cut_apart(it, [it.host], [host for host in world.hosts if host is not it.host])

    def _copy_disk(self, host: Host) -> None:
        """Copy a disk as a power failure would leave it, or as a clean stop would."""
        world, survives = self._world, host.number in self.fault.nodes
        may_stop = survives and self.fault.kind in (LOST_MAJORITY, LATE_RECOVERY) and host.node and not host.busy
        stops = may_stop and CLEAN_STOP in self.circumstances and host.operate(host.node.finish)
        engine = host.engine.copy(self._random, Stopwatch(), host.busy_us if stops else world.now_us)
        (self.disks if survives else self.lost)[host.number] = Disk(engine, host.node_name, host.node_id, host.labels)
        if stops:
            host.crash()
            host.stay_down(RESTART_US)

    def _copy_repository(self) -> None:
        self._world.note("disaster", fault=self.fault.kind, nodes=self.fault.nodes)
        self.files = dict(self._repository.files)
