"""Bugs of the health signals: `all is well` and readiness."""

from planted.places import ALL
from planted.plant import Change, Plant
from rewind_node.health import attention, readiness

PLANTS = (
    Plant(
        "ready without data",
        "a node with a new disk is ready before it has taken over the replicas of the lost one",
        "an orchestrator replaces the next disk, and partitions lose their majority for good",
        1,
        ALL,
        (
            Change(
                readiness.takeovers,
                """
                - if remaining:
                + if False:
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "ready on an old confirmation",
        "a leader's confirmation that a replica has caught up never expires",
        "a node that cannot dial out stays ready while it falls behind",
        0,
        ALL,
        (
            Change(
                readiness.confirmation_lifetime_us,
                """
                - return FRESH_US + 2 * state.options.election_timeout_ms * US_PER_MS
                + return 1 << 60
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "unheard node counts as up",
        "a node counts as healthy as long as it accepts connections",
        "an operator stops a second node while the first cannot dial out, and partitions stand still",
        0,
        ALL,
        (
            Change(
                attention.attention,
                """
                + nodes = [row | {"state": "up"} if row["state"] == "unresponsive" else row for row in nodes]
                + nodes = [row | {"unheard": []} for row in nodes]
                + partitions = [row | {"in_sync": True} for row in partitions]
                  voting = {replica["node_id"] for row in partitions for replica in row["replicas"] if replica["voter"]}
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "zone hides machine",
        "only the outermost label is checked for a majority",
        "an operator reboots a machine that holds a majority, and partitions stand still",
        0,
        ALL,
        (
            Change(
                attention.domain_risks,
                """
                - for label in domains.labels:
                + for label in domains.labels[:1]:
                """,
            ),
        ),
        elastic=True,
    ),
    Plant(
        "never well",
        "no partition counts as healthy",
        "whoever waits for `all is well` waits for ever",
        0,
        ALL,
        (
            Change(
                attention._is_healthy,
                """
                - return row["in_sync"] and all(
                + return False and all(
                """,
            ),
        ),
        elastic=True,
    ),
)
