"""The scrub, which reads and verifies all logs in the background, to find corruption before a reader does.

A *pass* goes through the node's partitions in ascending order. On a large node it takes days, so its progress is
stored, and it goes on after a restart.

It skips the indexes, and the entries that a log gains meanwhile. It fetches only its log's own pages, because their
neighbours belong to other logs, and would be evicted before the scrub reaches those.
"""

from collections.abc import Hashable
from contextlib import suppress
from struct import Struct
from struct import error as StructError  # noqa: N812 - its own name says nothing
from typing import NamedTuple

from rewind_cluster.errors import DamagedError
from rewind_node.partition.repair import LogCheck
from rewind_node.partition.replica import Replica
from rewind_node.state import State

SLICE_BYTES = 64 * 1024  # The scrub verifies this much ten times a second: about 50 GB a day.
PAUSE_US = 3600 * 1_000_000  # the pause between two passes
START_DELAY_US = 600 * 1_000_000  # A new pass waits so long after a start, while the node fills its caches.
STORE_INTERVAL_US = 60 * 1_000_000  # A crash makes the scrub repeat at most so much of its work.
PROGRESS_KEY = "scrub"
_PROGRESS = Struct(">QQQQ")


class Progress(NamedTuple):
    """The place of the current pass, where `entry` is 0 between two passes, and when the last whole pass ended."""

    partition: int = 0
    entry: int = 0  # a log index
    last_entry: int = 0  # The pass leaves the partition here, because its log may grow faster than it is verified.
    ended_wall_us: int = 0


class Scrub:
    """The scrub of one node. The next slice runs at `due_us`."""

    def __init__(self, state: State) -> None:
        self._state = state
        self.progress = self._stored = Progress()
        with suppress(DamagedError, StructError):  # The pass then starts over.
            if stored := state.store.node_value(PROGRESS_KEY):
                self.progress = self._stored = Progress(*_PROGRESS.unpack(stored))
        pause_left_us = min(PAUSE_US, self.progress.ended_wall_us + PAUSE_US - state.wall_us)
        self.due_us = state.now_us + (0 if self.progress.entry else max(START_DELAY_US, pause_left_us))
        self._stored_us = state.now_us
        self._current: tuple[Replica, LogCheck] | None = None
        state.metrics.scrub_ended_s = self.progress.ended_wall_us // 1_000_000

    def work(self) -> None:
        """Verify a slice if a pass is due; called ten times a second."""
        state = self._state
        if state.now_us < self.due_us:
            return
        partition = min((number for number in state.replicas if number >= self.progress.partition), default=None)
        if partition is None:
            self.progress, self._current = Progress(ended_wall_us=state.wall_us), None
            self.due_us = state.now_us + PAUSE_US
            state.metrics.scrub_ended_s = state.wall_us // 1_000_000
        else:
            self._verify(state.replicas[partition])
        if partition is None or state.now_us - self._stored_us >= STORE_INTERVAL_US:
            self.store_progress()

    def resume(self, owners: list[Hashable]) -> None:
        """Continue the slice if it is among the `owners` whose wait for the disk has ended, and remove it there."""
        if self._current is not None and self._current[1] in owners:
            owners.remove(self._current[1])
            self.work()

    def store_progress(self) -> None:
        """Put the progress into the store, if it has changed and there is room."""
        self._stored_us = self._state.now_us
        if self.progress != self._stored and not self._state.storage_exhausted:
            self._state.store.put_node_value(PROGRESS_KEY, _PROGRESS.pack(*self.progress))
            self._stored = self.progress

    def _verify(self, replica: Replica) -> None:
        state, progress = self._state, self.progress
        # The replica may have left service since the last slice.
        if self._current is None or self._current[0] is not replica:
            if replica.partition != progress.partition or not progress.last_entry:
                progress = progress._replace(partition=replica.partition, entry=1, last_entry=replica.applied)
            # The pages of other logs would be evicted before their turn, and displace what readers need meanwhile.
            self._current = replica, LogCheck(state.store, replica.partition, progress.entry, fetches_neighbours=False)
        check, pages = self._current[1], state.store.engine.cache.pages
        try:
            is_finished = pages.scan(check.walk, min(progress.last_entry, replica.applied), SLICE_BYTES)
        except DamagedError as error:
            replica.quarantine(str(error))
            is_finished = True  # The repair verifies the whole log.
        if is_finished:
            self.progress, self._current = Progress(replica.partition + 1, 1, 0, progress.ended_wall_us), None
        else:  # A pass that resumes reads the last verified entry again, for its digest.
            self.progress = progress._replace(entry=max(1, check.next_index - 1))
