"""Short runs: the cheapest seeds, for campaigns of many thousands. Seeds from `FIRST_SEED` on are short runs.

They are miniatures (`simulator.miniatures`) at the current feature level, and most have an outage
(`simulator.faults.outages`). A run's cost is its simulated time times its nodes, so they have few nodes, clients stop
with the last fault, and terms are watched for a shorter time at the end.
"""

from dataclasses import replace
from random import Random

from rewind_cluster import levels
from simulator import miniatures
from simulator.faults import outages
from simulator.plan import Fault, Shape

FIRST_SEED = 300_001
DURATION_US = 6_000_000
OUTAGE_SHARE = 0.5
FURTHER_FAULTS = (0, 0, 1, 2, 3)  # beside an outage: with many, some other problem is always reported
UPGRADE_SHARE = 0.1


def short_shape(random: Random, shape: Shape) -> Shape:
    """Return the shape of a miniature as a short run."""
    has_outage = random.random() < OUTAGE_SHARE
    return replace(
        shape,
        late_nodes=random.choice((0, 0, 0, 1) if has_outage else (1, 1, 1, 2)),
        partitions=2,
        duration_us=outages.FIRST_US + outages.OUTAGE_US if has_outage else DURATION_US,
        old_level=levels.MARKS if random.random() < UPGRADE_SHARE else 0,
        short=True,
    )


def draw_short_faults(random: Random, shape: Shape, ordinary: list[Fault]) -> list[Fault]:
    """Return the faults of a miniature, or an outage with a few of them."""
    faults = miniatures.draw_miniature_faults(random, shape, ordinary)
    if shape.duration_us == DURATION_US:
        return faults + miniatures.draw_crossfires(random, shape)[:1]
    upgrades = [fault for fault in faults if fault.kind == "upgrade"]
    others = [fault for fault in faults if fault.kind != "upgrade"] + ordinary[:3]
    further = random.sample(others, min(len(others), random.choice(FURTHER_FAULTS)))
    return outages.draw_outages(random, shape, 1) + upgrades + further
