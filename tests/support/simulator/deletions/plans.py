"""Plans of deletion runs. Seeds from `FIRST_SEED` on have them.

| operation | arguments |
|---|---|
| `write` | `streams`: the number of events for each, appended at once so that they share an entry; `expected` |
| `remove` | `stream`; `tombstone`; `back`: how far the version lies behind the newest; `force`; `expected` |
| `query` | `stream`; `what`: `stream`, `range` or `names`; `fresh`; `node`: the host to ask, or None for any |
| `retain` | `max_age_ms`, `max_events` |
| `drop` | none. It deletes the context, which the next operation creates again |
| `replay` | `group`, whose parked events are delivered again |
| `follow`, `scan`, `join` | see `simulator.deletions.consumers` |

`expected` is `any`, `known` for the version that was seen last, or `none`. A `remove` that expects a version is made
twice. One with `fields` erases only those, in up to three versions or in all.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from rewind_cluster.deletion.requests import Tombstone
from simulator.clients.operations import Drawn, draw_mark_operations
from simulator.clients.tenants import draw_tenant_operations
from simulator.disasters import plans as disasters
from simulator.faults import during_joint_consensus
from simulator.faults.during_move import FAULTS_DURING_MOVE
from simulator.faults.kinds import FAULT_KINDS, draw_faults
from simulator.network import CALM, NetworkProfile
from simulator.plan import Fault, Operation, Plan, Shape
from simulator.randomness import source

FIRST_SEED = 2_000_001
PROFILE = "deletions"
KINDS = ("write", "remove", "query", "retain", "drop", "follow", "scan", "join", "replay")
STREAMS = ("cart-1", "cart-2", "cart-3", "cart-4", "cart-5")
TYPES = ("Added", "Removed")
FIELDS = ("name", "lines.note", "lines", "$metadata.user", "$tags.user", "$tags.t", "$id", "absent")
FIRST_US = 600_000  # Most clusters have bootstrapped by then.
DURATION_US = 4_000_000
FAULT_US = 2_000_000
CALLS = {"write": 11, "remove": 4, "query": 6}
CALL_COUNT = (50, 90)
POLICIES = ((0, 3), (0, 3), (0, 12), (300, 0), (1_000, 6))
FLIPS = ("flip-record", "flip-record", "flip-header", "flip-row")
ELASTIC_FAULTS = ("replace", "replace", "leave", "drain", "rearrange", "controller-crash")
NETWORKS = (CALM, CALM, NetworkProfile((200, 5_000), 0.01, 0.01, 0.05))
DISASTERS = (disasters.LOST_MAJORITY, disasters.LOST_MAJORITY, disasters.TOTAL_LOSS, disasters.TOTAL_LOSS)
DISASTER_CHANCE = 0.06
STALL_CHANCE = 0.15  # So many runs have consumers that stall until their buffered events are outdated.
STALL_MS = 9_000
ACK_INTERVALS_MS = (100, 100, 100, 0, 500, 2_000)


def draw_plan(seed: int) -> Plan:
    """Return a seed's plan."""
    random = source(seed, PROFILE)
    shape = draw_shape(random)
    sequence = [random.choice(DISASTERS)] if random.random() < DISASTER_CHANCE else []
    if seed in disasters.SPLIT_SEEDS:
        shape, sequence = disasters.draw_split(random, shape)
    faults, operations = draw_generations(random, shape, sequence, partial(_draw_operations, random))
    if not sequence and source(seed, "stall").random() < STALL_CHANCE:
        stalling = {"stall_ms": STALL_MS, "open_ms": 2 * STALL_MS}
        operations = [
            replace(each, arguments=each.arguments | stalling) if each.kind in ("follow", "scan", "join") else each
            for each in operations
        ]
    acks = {"ack_interval_ms": source(seed, "acks").choice(ACK_INTERVALS_MS)}
    operations = [
        replace(each, arguments=each.arguments | acks) if each.kind == "join" else each for each in operations
    ]
    return plan_of(seed, shape, faults, operations)


def draw_shape(random: Random) -> Shape:
    """Return the shape of a run's first generation."""
    return Shape(
        PROFILE,
        nodes=3,
        late_nodes=int(random.random() < 0.4),
        partitions=random.choice((1, 1, 2)),
        replication_factor=3,
        clients=2,
        duration_us=DURATION_US,
        memberships=False,
        network=random.choice(NETWORKS),
        elastic=True,
        small=True,
        short=True,
        ntp=True,
    )


def draw_generations(
    random: Random, shape: Shape, sequence: list[str], draw_operations: Callable[[Shape], list[Drawn]]
) -> tuple[list[Fault], list[Operation]]:
    """Return the faults and the operations of a run with a sequence of disasters."""
    faults: list[Fault] = []
    operations: list[Operation] = []
    for number, disaster in enumerate([*sequence, None]):
        own_shape, shift_us = disasters.shape_of(shape, number), number * disasters.SPAN_US
        own = _draw_faults(random, own_shape)
        for fault in disasters.draw_disaster(random, shape, disaster) if disaster else ():
            # It must come before the final checks, whose appends the next generation would repeat.
            own.append(replace(fault, at_us=fault.at_us - (disasters.DURATION_US - DURATION_US)))
        faults += [replace(fault, at_us=fault.at_us + shift_us) for fault in own]
        for at_us, client, kind, arguments in draw_operations(own_shape):
            operations.append(Operation(len(operations) + 1, at_us + shift_us, client, kind, arguments))
    return faults, operations


def plan_of(seed: int, shape: Shape, faults: list[Fault], operations: list[Operation]) -> Plan:
    """Return a plan in the order of time, with the backups that a split needs."""
    operations += disasters.backups_before_split(shape, faults)
    operations += _draw_erasures_of_fields(source(seed, "fields"), operations)
    faults.sort(key=lambda fault: fault.at_us)
    operations.sort(key=lambda operation: operation.at_us)
    return Plan(seed, shape, tuple(faults), tuple(operations))


def _draw_erasures_of_fields(random: Random, operations: list[Operation]) -> list[Operation]:
    """Return erasures of fields, each shortly before a deletion of any generation, in the stream of another one."""
    removals = [each for each in operations if each.kind == "remove"]
    chosen = random.sample(removals, len(removals) * random.choice((0, 1, 2)) // 2)
    erasures = []
    for number, each in enumerate(chosen, 1 + max(each.number for each in operations)):
        arguments = random.choice(removals).arguments | {"tombstone": Tombstone.ERASED.value}
        arguments |= {
            "back": random.choice((None, None, -1, 0, 1)),
            "fields": random.sample(FIELDS, random.randint(1, 3)),
        }
        erasures.append(
            replace(each, number=number, at_us=each.at_us - random.choice((0, 50_000)), arguments=arguments)
        )
    return erasures


def waits_until_gone(seed: int, shape: Shape) -> bool:
    """Return whether a run ends with the last defragmentations and a full backup. Few do, because that takes long."""
    return shape.profile == PROFILE and seed % 4 == 0


def defrag_every_us(seed: int) -> int:
    """Return the setting. Compactions wait for a backup for half of that time, which in some runs outlasts a fault."""
    return 5_000_000 if seed >= FIRST_SEED and seed % 3 == 0 else 1_000_000


def ends_with_mistake(seed: int, shape: Shape) -> bool:
    """Return whether a run ends with a deletion between two backups; see `mistakes`."""
    return shape.profile == PROFILE and not shape.tags and seed % 4 == 3


def _draw_faults(random: Random, shape: Shape) -> list[Fault]:
    """Return a few ordinary faults, flipped bits, and a reason for a replica to be copied."""
    hosts = shape.nodes + shape.late_nodes

    def draw(kind: str, first_us: int, last_us: int = DURATION_US) -> Fault:
        nodes, for_us = tuple(random.sample(range(hosts), hosts)), int(FAULT_US * random.random() ** 2)
        return Fault(random.randint(first_us, last_us), kind, nodes, for_us, random.getrandbits(32))

    ordinary = draw_faults(random, shape, {kind: weight for kind, weight in FAULT_KINDS.items() if kind != "wipe"})
    faults = [replace(each, for_us=each.for_us // 3) for each in random.sample(ordinary, random.randint(1, 4))]
    faults += [draw(kind, 1_500_000) for kind in random.choices(FLIPS, k=random.randint(1, 3))]
    if shape.late_nodes:
        # This fault also moves a replica, three seconds after it was armed, unless the controller does.
        faults.append(draw(random.choice(list(FAULTS_DURING_MOVE)), 0, 300_000))
        kinds = (*ELASTIC_FAULTS, during_joint_consensus.KIND)
        return faults + [draw(random.choice(kinds), 2_500_000) for _ in range(random.randint(0, 1))]
    return [*faults, draw("replace", 2_000_000, 3_500_000)]


def _draw_operations(random: Random, shape: Shape) -> list[Drawn]:
    drawn: list[Drawn] = []

    def add(kind: str, arguments: dict[str, Any], first_us: int = FIRST_US, last_us: int = DURATION_US) -> None:
        drawn.append((random.randint(first_us, last_us), random.randrange(shape.clients), kind, arguments))

    for kind in random.choices(list(CALLS), list(CALLS.values()), k=random.randint(*CALL_COUNT)):
        add(kind, draw_call(random, shape, kind))
    for number in range(random.choice((0, 1, 1, 1, 2, 3))):
        max_age_ms, max_events = random.choice((*POLICIES, (0, 0)) if number else POLICIES)
        add("retain", {"max_age_ms": max_age_ms, "max_events": max_events}, last_us=3_500_000 if number else 2_000_000)
    for _ in range(random.choice((0, 0, 1, 2, 3))):
        add("follow", draw_subscription(random, shape), last_us=random.choice((1_000_000, DURATION_US)))
    if random.random() < 0.3:
        scan = {"stream": "", "after": "start", "limit": random.choice((4, 15)), "ordered": random.random() < 0.6}
        add("scan", draw_subscription(random, shape) | scan, 1_500_000)
    group = {"group": f"billing-{random.getrandbits(16)}", "window": random.choice((2, 4, 1_000))}
    group |= {"skip_expired": random.random() < 0.4, "failures": random.choice((0, 0.1, 0.3))}
    for _ in range(random.choice((0, 0, 0, 1, 1, 2))):
        add("join", group | _draw_pace(random), last_us=random.choice((1_000_000, 2_500_000)))
        add("replay", {"group": group["group"]}, 2_000_000)
    for kind, chance in (("drop", 0.15), ("restart", 0.1)):
        if random.random() < chance:
            add(kind, {}, 1_500_000)
    policy = {"keep_ms": random.choice((None, 0, 0, 1_500)), "full_every_ms": random.choice((1_000, 1_000_000))}
    for _ in range(random.randint(1, 3)):
        add(disasters.BACKUP, policy | disasters.draw_backup(random), 1_000_000)
    others = random.choices((draw_mark_operations, draw_tenant_operations, None), (1, 2, 3))[0]
    return drawn + (others(random, shape) if others else []) + _draw_resuming_subscriptions(random, shape)


def draw_stretched_operations(random: Random, shape: Shape) -> list[Operation]:
    """Return the operations of a run without its backups, spread over a longer shape."""
    stretch = (shape.duration_us - FIRST_US) / (DURATION_US - FIRST_US)
    drawn = _draw_operations(random, replace(shape, duration_us=DURATION_US))
    return [
        Operation(number, FIRST_US + int((at_us - FIRST_US) * stretch), client, kind, arguments)
        for number, (at_us, client, kind, arguments) in enumerate(drawn, 1)
        if kind != disasters.BACKUP
    ]


def _draw_resuming_subscriptions(random: Random, shape: Shape) -> list[Drawn]:
    """Return subscriptions to one stream that often rest for so long that it is truncated or forgotten."""
    drawn: list[Drawn] = []
    for stream in random.sample(STREAMS, random.choice((0, 1, 2))):
        arguments = draw_subscription(random, shape) | {"stream": stream, "ordered": False, "types": None}
        arguments |= {"by_version": random.random() < 0.6, "open_ms": 500, "rest_ms": random.choice((300, 1_500))}
        drawn.append((random.randint(FIRST_US, 2_000_000), random.randrange(shape.clients), "follow", arguments))
    return drawn


def draw_call(random: Random, shape: Shape, kind: str) -> dict[str, Any]:
    """Return the arguments of a write, a deletion or a read."""
    stream, expected = random.choice(STREAMS), random.choice(("any", "any", "any", "known", "known", "none"))
    if kind == "write":
        streams = random.sample(STREAMS, random.choice((1, 1, 2, 3)))
        return {"streams": {each: random.choice((1, 1, 2, 3)) for each in streams}, "expected": expected}
    if kind == "remove":
        tombstone, back = random.choice(list(Tombstone)).value, random.choice((None, -2, -1, 0, 0, 1, 1, 2, 4))
        force = random.random() < 0.4
        return {"stream": stream, "tombstone": tombstone, "back": back, "force": force, "expected": expected}
    node = random.randrange(shape.nodes + shape.late_nodes) if random.random() < 0.4 else None
    what = random.choice(("stream", "stream", "range", "range", "names"))
    return {"stream": stream, "what": what, "fresh": random.random() < 0.5, "node": node}


def draw_subscription(random: Random, shape: Shape) -> dict[str, Any]:
    """Return the arguments of a subscription."""
    what = random.choices(("plain", "ordered", "stream"), (2, 5 if shape.partitions > 1 else 1, 1))[0]
    return _draw_pace(random) | {
        "ordered": what == "ordered",
        "stream": random.choice(STREAMS) if what == "stream" else "",
        "types": random.choice((None, None, [TYPES[0], Tombstone.DELETED.value])) if what != "stream" else None,
        "after": random.choice(("oldest", "oldest", "now")),
        "skip_expired": random.random() < 0.3,
        "window_bytes": random.choice((0, 0, 600)),
    }


def _draw_pace(random: Random) -> dict[str, Any]:
    return {
        "work_ms": random.choice((0, 0, 20, 150)),
        "open_ms": random.choice((300, 1_000, 10_000)),
        "rest_ms": random.choice((0, 300, 1_500)),
    }
