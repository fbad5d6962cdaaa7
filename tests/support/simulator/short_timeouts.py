"""Shorter controller timeouts for runs of half a minute. They keep their relative order.

Small runs have logs of a few dozen entries, so the size limits of replica catch-up shrink too.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partialmethod
from types import ModuleType
from unittest.mock import patch

from rewind_cluster.raft import deferred_followers
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.options import RaftOptions
from rewind_node.placement import controller, leader_transfer, replica_lifecycle, replica_progress
from rewind_node.trackers import failure_detector

SHORT_US: tuple[tuple[ModuleType, str, int], ...] = (
    (failure_detector, "SILENT_US", 2_500_000),
    (controller, "SILENT_US", 2_500_000),
    (controller, "VOTE_SILENCE_US", 4_000_000),
    (controller, "LEVEL_INCREASE_DELAY_US", 2_000_000),
    (replica_lifecycle, "GRACE_US", 2_000_000),
    (leader_transfer, "STEADY_US", 3_000_000),
)
# Waits that only cost time in short runs.
SHORT_RUN_US = ((replica_lifecycle, "GRACE_US", 1_000_000), (leader_transfer, "STEADY_US", 1_000_000))
SMALL_RUN_LAG_MAX = 4
SMALL_RUN_OPTIONS = RaftOptions(probe_bytes_max=256, catch_up_bytes_max=256, inflight_appends_max=8)
SMALL_RUN_SIZES: tuple[tuple[object, str, object], ...] = (
    *((module, "CAUGHT_UP_LAG_MAX", SMALL_RUN_LAG_MAX) for module in (leader_transfer, replica_progress, controller)),
    (RaftLog, "__init__", partialmethod(RaftLog.__init__, cache_bytes_max=2048)),
    (deferred_followers, "HELD_BYTES_MAX", 512),
)


@contextmanager
def hurried(*, miniature: bool = False, short: bool = False) -> Iterator[None]:
    """Apply the shorter timeouts within the block."""
    with ExitStack() as stack:
        for owner, name, value in SHORT_US + (SMALL_RUN_SIZES if miniature else ()) + (SHORT_RUN_US if short else ()):
            stack.enter_context(patch.object(owner, name, value))
        yield
