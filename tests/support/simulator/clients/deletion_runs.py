"""Deletion runs: the faults of a short run, with a workload that deletes, truncates, erases and expires events.

Steps, snapshots and checkpoints come within a second, so logs are compacted many times, also under moving replicas.
The checks of every run apply to the cluster and to its compacted logs, and `histories.deleting` checks the history.
"""

import logging
from collections import Counter
from dataclasses import replace
from functools import partialmethod
from unittest.mock import patch

from histories.deleting import check_deletions

from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.records import RecordKind, iterate_body
from rewind_cluster.settings import Settings
from rewind_node.core import retention
from rewind_node.partition import data_partition
from simulator import short_runs
from simulator.clients.deleters import Deleters
from simulator.clients.workload import Workload
from simulator.faults.kinds import apply
from simulator.invariants import Invariants
from simulator.leaderships import Leaderships
from simulator.profiles import draw_plan
from simulator.short_timeouts import shortened_timeouts
from simulator.verdict import Verdict
from simulator.world import World

STEP_US = 500_000
CHECKPOINT_INTERVAL_US = 500_000
DEFRAG_EVERY_US = 1_000_000


def run_with_deletions(number: int) -> tuple[list[str], Counter[str]]:
    """Run the faults of the `number`th short run; return the findings, and the number of log records of each kind."""
    plan = replace(draw_plan(short_runs.FIRST_SEED + number), operations=())
    world = World(plan.seed, plan.shape)
    leaderships, invariants = Leaderships(world), Invariants(world)
    workload, deleters = Workload(world, plan, leaderships), Deleters(world, plan.shape.duration_us)
    world.turn_listeners.append(invariants.after_turn)
    verdict = Verdict(world, plan, workload)
    with (
        shortened_timeouts(small=True, short=True),
        patch.object(logging.getLogger("rewind.client"), "disabled", True),
        patch.object(retention, "STEP_US", STEP_US),
        patch.object(Settings, "__init__", partialmethod(Settings.__init__, defrag_every_us=DEFRAG_EVERY_US)),
        patch.object(data_partition, "CHECKPOINT_INTERVAL_US", CHECKPOINT_INTERVAL_US),
    ):
        world.start()
        leaderships.watch()
        workload.begin()
        for fault in plan.faults:
            world.at(fault.at_us, apply, world, fault)
        world.run_until(plan.shape.duration_us)
        verdict.reach()
    findings = [str(each) for each in (*invariants.findings, *verdict.findings)]
    counts: Counter[str] = Counter()
    for partition, history in sorted(deleters.histories.items()):
        log = _uncompacted_log(world, partition)
        findings += check_deletions(history, log, deleters.policies)
        bodies = (entry.body for entry in log if entry.kind is RECORDS)
        counts.update(RecordKind(record.kind).name for body in bodies for record in iterate_body(body))
    return findings, counts


def _uncompacted_log(world: World, partition: int) -> list[Entry]:
    replicas = [replica for host in world.hosts if (replica := world.replica(host, partition)) is not None]
    newest = max(replicas, key=lambda replica: replica.applied)
    stored = map(Entry.decode, list(newest.store.scan_entries(partition, 1, newest.applied)))
    return [original for entry in stored for original in world.uncompacted.originals(entry)]
