"""Small plans for the planted bugs of backups, restores and recoveries.

Each has only the operations that its situation needs. With two partitions, n2 leads partition 1 at first, n3 leads
partition 2 and n1 leads partition 0.
"""

from dataclasses import replace
from typing import Any

from simulator.disasters.plans import (
    BACKUP,
    CLEAN_STOP,
    CLOCKS_BEHIND,
    LATE_RECOVERY,
    LOST_MAJORITY,
    PREPARED_RETURN,
    PROFILE,
    SPAN_US,
    SURVIVOR_LEFT_OUT,
    TOTAL_LOSS,
    UNNOTICED_ROLLBACK,
)
from simulator.plan import Fault, Operation, Plan

from planted.plans.order_plans import SHAPE, Scheduled

N1, N2, N3, N4 = range(4)
IN_PARTITION = {1: "account-4", 2: "account-1"}  # streams of the default context
NEXT_S = SPAN_US / 1e6  # The second generation begins here.


def plan_of(*faults: Fault, operations: Scheduled, duration_s: float = 3, **shape: int) -> Plan:
    """Return a plan for three nodes, two partitions and two clients."""
    whole = replace(SHAPE, **{"profile": PROFILE, "clients": 2, "duration_us": int(duration_s * 1e6), **shape})
    scheduled = sorted(operations, key=lambda each: each[0])
    return Plan(1, whole, faults, tuple(Operation(number, *each) for number, each in enumerate(scheduled, 1)))


def fault(at_s: float, kind: str, *hosts: int, for_s: float = 0, choice: int = 0) -> Fault:
    """Return a fault of these hosts."""
    return Fault(int(at_s * 1e6), kind, hosts, int(for_s * 1e6), choice)


def appends(
    from_s: float, to_s: float, count: int, partition: int = 1, client: int = 0, context: str = "default"
) -> Scheduled:
    """Return appends at equal intervals. Their timeout is short, so a client does not take them to the next leader."""
    arguments = {"context": context, "parts": [[IN_PARTITION[partition], 1, "any"]], "again": 0, "padding_bytes": 0}
    times_s = (from_s + (to_s - from_s) * number / count for number in range(count))
    return [(int(at_s * 1e6), client, "append", arguments | {"timeout_ms": 300}) for at_s in times_s]


def backups(*times_s: float, machine: int = 0, **options: Any) -> Scheduled:
    """Return backup runs of one machine."""
    arguments = {"full": False, "keep_ms": None, "full_every_ms": 1_000_000} | options
    return [(int(at_s * 1e6), machine, BACKUP, arguments) for at_s in times_s]


FEW = appends(1.2, 1.4, 3)
# The leader of partition 1 gets a long tail while it is cut off, and the others commit a few entries instead.
TAIL = FEW + appends(1.55, 1.75, 10)
DEPOSED = TAIL + appends(3.9, 4.4, 2, client=1)

PLANS = {
    "backups among appends": plan_of(
        operations=appends(1.2, 1.7, 60) + appends(1.2, 1.7, 60, 2, 1) + backups(1.2, 1.35, 1.5, 1.65), duration_s=2
    ),
    "backups and a new context": plan_of(
        operations=backups(1.2, 2) + appends(1.6, 1.8, 2, context="tenant"), duration_s=2
    ),
    "backups and elections": plan_of(fault(1.5, "stop", N2, for_s=0.1), operations=FEW + backups(1.3, 2.5)),
    "full backups": plan_of(operations=FEW + backups(1.2, 1.8, full=True, keep_ms=0), duration_s=2),
    "chains that are kept": plan_of(operations=FEW + backups(1.2, 1.8, full=True, keep_ms=60_000), duration_s=2),
    "paused increment": plan_of(
        operations=FEW + backups(1.2) + backups(1.7, pause_ms=4) + backups(1.8, machine=1, full=True, keep_ms=0)
    ),
    "lone survivor": plan_of(fault(2, LOST_MAJORITY, N1), operations=FEW, duration_s=2),
    "prepared node returns": plan_of(
        fault(2, LOST_MAJORITY, N1), fault(2, PREPARED_RETURN), operations=FEW, duration_s=2
    ),
    "forgotten survivor": plan_of(
        fault(2, LOST_MAJORITY, N1, N2), fault(2, SURVIVOR_LEFT_OUT), operations=FEW, duration_s=2
    ),
    "deposed leader survives": plan_of(fault(4.6, LOST_MAJORITY, N2, for_s=3.1), operations=DEPOSED, duration_s=4.6),
    "deposed leader and its successor survive": plan_of(
        fault(4.6, LOST_MAJORITY, N2, N1, for_s=3.1), operations=TAIL, duration_s=4.6
    ),
    "two short logs": plan_of(
        fault(1.5, "crash", N3, for_s=2),
        fault(1.5, "crash", N4, for_s=2),
        fault(2.5, LOST_MAJORITY, N2, N3, N4),
        fault(NEXT_S, "crash", N2, for_s=3),
        operations=FEW + appends(1.7, 2, 3),
        nodes=5,
        replication_factor=5,
    ),
    "partition 0 lags": plan_of(
        fault(1.5, "cut", N1, N2, for_s=1),
        fault(2.1, LOST_MAJORITY, N2),
        operations=appends(1.6, 1.9, 3, context="tenant") + appends(1.6, 1.9, 3, 2, context="tenant"),
        duration_s=2.2,
    ),
    "moves before the loss": plan_of(
        fault(1.2, "new-disk", N3), fault(5, LOST_MAJORITY, N1), operations=FEW, duration_s=5
    ),
    "restore with clocks behind": plan_of(
        fault(2.5, TOTAL_LOSS),
        fault(2.5, CLOCKS_BEHIND),
        operations=FEW + backups(2) + appends(NEXT_S + 1, NEXT_S + 2, 2),
    ),
    "appends after a rollback": plan_of(
        fault(1.7, UNNOTICED_ROLLBACK, N1, N2, N3),
        fault(NEXT_S + 3, LATE_RECOVERY, N1, N2, N3),
        fault(NEXT_S + 3, CLEAN_STOP),
        operations=FEW + appends(1.8, 2, 2) + appends(NEXT_S + 2.2, NEXT_S + 2.8, 4),
    ),
}
SHOWN_BY = {
    "no second cut": "backups among appends",
    "partition 0 not cut": "backups and a new context",
    "restore ends at a new leader's entry": "backups and elections",
    "no second listing": "paused increment",
    "pruning for an incomplete chain": "full backups",
    "pruning for a younger chain": "chains that are kept",
    "inherited memberships count in a catch-up": "moves before the loss",
    "inherited placements count": "moves before the loss",
    "prepared node accepts any record": "prepared node returns",
    "lost node not told to exit": "lone survivor",
    "old cluster ID kept": "restore with clocks behind",
    "longest log beats the higher term": "deposed leader and its successor survive",
    "shorter logs vote": "two short logs",
    "bootstrap does not wait for a survivor": "forgotten survivor",
    "context number reused": "partition 0 lags",
    "checkpoint limit at the fork point": "deposed leader survives",
    "snapshot time ignored": "appends after a rollback",
    "clocks start too low": "restore with clocks behind",
}
# These bugs need a situation that no fault of the simulator arranges, so an ordinary test finds each of them.
SHOWN_BY_TEST = {
    "log read beyond the commit index": (
        "node/core/handlers/test_backups.py",
        "test_an_uncommitted_entry_is_never_served",
    ),
    "pruning by the second listing": (
        "client/backup/test_crashes_and_races.py",
        "test_a_run_that_pauses_while_a_chain_with_an_earlier_point_is_completed_keeps_its_own",
    ),
    "inherited memberships count in a repair": (
        "node/tools/recover/test_recovery.py",
        "test_a_repair_does_not_adopt_an_inherited_membership",
    ),
    "highest replica ID inherited": (
        "node/tools/recover/test_recovery.py",
        "test_replica_ids_of_the_old_cluster_do_not_keep_a_node_from_getting_replicas",
    ),
}
