"""The limits of tag runs. Each seed draws its own, so that short logs use the index and exhaust the budgets.

The paths that nodes take are counted, so that a campaign shows whether its runs exercise them.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from rewind_node.partition import read_replies
from rewind_node.partition.appends import conditions
from rewind_node.partition.appends.conditions import Conditions, Repetition
from rewind_node.partition.applied.mismatch import Mismatch
from rewind_node.partition.indexes import tag_index
from rewind_node.partition.reads import range_reader, selection
from simulator.randomness import source
from simulator.world import World

SHIPPED = object()
CHOICES: tuple[tuple[object, str, tuple[object, ...]], ...] = (
    (range_reader, "SCAN_POSITIONS_PER_NAME", (0, 0, 1, SHIPPED)),
    (range_reader, "INDEXED_TYPES_MAX", (1, SHIPPED, SHIPPED)),
    (range_reader, "STEP_GROWTH_MAX", (1, SHIPPED)),
    (tag_index, "WHOLE_ENTRY_BYTES_MAX", (0, 300, SHIPPED)),
    (tag_index, "STEP_ROWS", (1, 1, 6, SHIPPED)),
    (tag_index, "KEY_ROWS_MIN", (1, 2, SHIPPED)),
    (tag_index, "TYPES_BESIDE_TAGS_MAX", (1, SHIPPED)),
    (tag_index, "xxh3_64_hexdigest", (lambda tag: f"{sum(tag) % 3:016x}", SHIPPED, SHIPPED)),  # Hashes collide.
    (selection, "SEARCHED_TAGS_MAX", (0, SHIPPED)),
    (conditions, "CHECK_COST_MAX", (1, 40_000, SHIPPED)),
    (conditions, "CLIENT_COST_MAX", (1, SHIPPED, SHIPPED)),
    (conditions, "NODE_COST_MAX", (1, SHIPPED, SHIPPED)),
    (conditions, "OVERLAY_IDLE_US", (1_000, SHIPPED, SHIPPED)),
    (conditions, "OVERLAY_EVENTS_MAX", (3, SHIPPED, SHIPPED)),
    (read_replies, "RANGE_COST_MAX", (100_000, SHIPPED, SHIPPED)),
)
# A call of one of these methods is counted if its result passes the test.
COUNTED: tuple[tuple[str, type, str, Callable[[Any], bool]], ...] = (
    ("steps by the tag index", tag_index.TagIndex, "plan", bool),
    ("single runs read by the tag index", range_reader.RangeReader, "_add_proposed_runs", lambda _: True),
    ("matches in the overlay", Conditions, "_first_in_overlay", bool),
    ("conditions undecided", Conditions, "check", lambda result: isinstance(result, Mismatch) and not result.actual),
    ("repetitions recognized", Conditions, "check", lambda result: isinstance(result, Repetition)),
)


@contextmanager
def drawn_limits(seed: int) -> Iterator[None]:
    """Apply a seed's limits within the block."""
    with ExitStack() as stack:
        for owner, name, values in CHOICES:
            if (value := source(seed, name).choice(values)) is not SHIPPED:
                stack.enter_context(patch.object(owner, name, value))
        yield


@contextmanager
def counted_paths(world: World) -> Iterator[None]:
    """Count the paths that nodes take within the block, in a world's tally."""

    def counting(what: str, method: Callable[..., Any], counts: Callable[[Any], bool]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            result = method(*arguments, **options)
            world.tally[what] += counts(result)
            return result

        return call

    with ExitStack() as stack:
        for what, owner, name, counts in COUNTED:
            stack.enter_context(patch.object(owner, name, counting(what, getattr(owner, name), counts)))
        yield
