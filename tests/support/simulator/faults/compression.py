"""Runs in which an operator turns compression on and off, so that the disks hold rows of both forms.

The frames are real, and flipped bits hit them.
"""

from dataclasses import replace

from rewind_cluster import feature_levels
from rewind_node.storage.base.compression import COMPRESSED_TABLES, is_compressed
from rewind_node.storage.base.tables import TABLE_END
from simulator.faults.elastic import newest_map, order
from simulator.plan import Plan
from simulator.randomness import source
from simulator.world import World

CHANCE = 0.3
POLL_US = 300_000
OFF_CHANCE, ON_CHANCE = 0.07, 0.4  # at each poll
ROWS = "compressed rows"


def with_compression(plan: Plan) -> Plan:
    """Return a plan as campaigns run it: sometimes with compression. Pinned seeds do not use this."""
    is_chosen = plan.shape.elastic and source(plan.seed, "compression").random() < CHANCE
    return replace(plan, shape=replace(plan.shape, compressed=is_chosen))


def switch_now_and_then(world: World, plan: Plan) -> None:
    """Change the setting until the faults end. As with `Operate`, the record of the feature level comes first."""
    random = source(plan.seed, "compression switches")

    def poll() -> None:
        if (cluster_map := newest_map(world)) is not None:
            is_on = cluster_map.settings.compression
            assert not is_on or cluster_map.level >= feature_levels.COMPACT_ROWS, (
                "compression is on below its feature level"
            )
            if random.random() < (OFF_CHANCE if is_on else ON_CHANCE) and not cluster_map.first_changes():
                order(world, "set", {"name": "compression", "value": "off" if is_on else "zstd"})

    for at_us in range(world.now_us, plan.shape.duration_us, POLL_US):
        world.at(at_us, poll)
    world.at(plan.shape.duration_us, _count_rows, world)


def _count_rows(world: World) -> None:
    for host in world.hosts:
        tables = (name for name in host.engine.tables() if name.startswith(COMPRESSED_TABLES))
        rows = (row for name in tables for row in host.engine.scan(name, b"", TABLE_END, stored=True))
        world.tally[ROWS] += (count := sum(is_compressed(value) for _, value in rows))
        if count and host.node is not None:
            assert host.node.state.store.format >= feature_levels.COMPACT_ROWS, (
                "an older version would open compressed rows"
            )
