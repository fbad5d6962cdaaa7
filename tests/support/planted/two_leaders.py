"""A handwritten plan for bugs that show only with two leaders at once.

Random plans seldom have two leaders and clients that use both, so a seed finds such a bug only by luck.
"""

from simulator.network import CALM
from simulator.plan import Fault, Operation, Plan, Shape


def two_leaders_plan(seed: int = 1) -> Plan:
    """Return a plan in which leaders lose their peers, and are written to and read from while others are elected."""
    shape = Shape(
        profile="forsaken leaders",
        nodes=3,
        late_nodes=0,
        partitions=1,
        replication_factor=3,
        clients=2,
        duration_us=7_000_000,
        memberships=False,
        network=CALM,
    )
    common = {"context": "default", "timeout_ms": 3_000}
    append = common | {"parts": [["account-1", 1, "any"]], "again": 0, "padding_bytes": 0}
    read = common | {"stream": "account-1", "consistency": "linearizable", "what": "version", "choice": 0}
    operations = []
    for number in range(1, 501):
        kind, arguments = ("append", append) if number % 2 else ("pinned", read)
        operations.append(Operation(number, 2_000_000 + number * 10_000, number % 2, kind, arguments))
    faults = [Fault(at_us, "forsake", (), 1_200_000, 0) for at_us in (2_500_000, 4_000_000, 5_500_000)]
    return Plan(seed, shape, tuple(faults), tuple(operations))
