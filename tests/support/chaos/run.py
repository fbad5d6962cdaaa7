"""One chaos run: start a cluster and its clients, inject the faults, and reach a verdict."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from chaos.deletions.ending import DeletionEnding
from chaos.deletions.operator import Operator
from chaos.faults.kinds import Capability, Fault, World
from chaos.harness_client import HarnessClient
from chaos.health import HealthWatch
from chaos.machines import Shape, machines, start_nodes
from chaos.nemesis import HEAL_S, TURN_S, Nemesis
from chaos.verdict import Finding, Verdict, reach


def play(
    seed: int,
    faults: Sequence[Fault],
    shape: Shape,
    directory: Path,
    missing: dict[Capability, str],
    log: Callable[[str], None],
    bug: str = "",
) -> tuple[Verdict, World]:
    """Execute a plan in a new directory, and return the verdict."""
    begun_s = time.monotonic()
    with machines(seed, shape, directory, missing, bug) as world, ExitStack() as stack:
        world.note = lambda text: log(f"{time.monotonic() - begun_s:6.1f} s  {text}")
        client = HarnessClient(world.cluster.servers, directory / "harness.journal")
        stack.callback(client.close)  # before the network goes, or it dials these addresses elsewhere
        start_nodes(world)
        client.open()
        ending = None
        if shape.deletions:
            operator = Operator(world.cluster, directory)
            stack.callback(operator.stop_backups)
            operator.start(holds=seed % 3 == 0)
            ending = DeletionEnding(world, operator, directory)
        for each in world.fleet.clients:
            world.fleet.start(each)
        world.note("the cluster serves, clients are starting")
        with HealthWatch(world) as health:
            healed_s = _inject_faults(world, list(faults), health)
        world.note("all is healed")
        verdict = reach(world, client, [directory / "harness.journal"], healed_s, shape.serves_s, ending)
        verdict.health_checked_s = health.checked_s
        for text, period_s in health.findings.items():
            verdict.findings.append(Finding("falsely well", text, *(int(each * 1e6) for each in period_s)))
        world.note(f"the verdict is reached: {len(verdict.findings)} findings")
        return verdict, world


def _inject_faults(world: World, faults: list[Fault], health: HealthWatch) -> float:
    """Run the nemesis until all faults are healed, and return that time."""
    nemesis = Nemesis(world, faults, time.monotonic())
    last_s = time.monotonic() + max((fault.at_s + fault.for_s for fault in faults), default=0.0)
    while not nemesis.over:
        nemesis.turn()
        world.cluster.supervise()
        world.fleet.supervise()
        health.judge()
        if time.monotonic() > last_s + HEAL_S:
            nemesis.give_up()
            last_s += HEAL_S
        time.sleep(TURN_S)
    return time.monotonic()
