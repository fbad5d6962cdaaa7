"""How a replica that gets no appends compares its log with its leader's, one fetched entry at a time.

One entry decides, because its digest covers all entries before it. But a gap has only the digest of its last entry, and
the same term proves nothing: after a revert to a disk snapshot, two histories can have leaders of one term. So the
comparison goes back from the last committed entry to the newest one whose digest both logs have. That entry lies in the
same term, because compaction keeps the digest of a term's first records (see `merge_gaps`).

A corrupt entry is compared by the digest that the next one names. Without that, the comparison goes back one entry at a
time. That must end soon even if a whole log is unreadable, so later steps double, and can pass over the entry at which
two histories part.

The comparison can also miss a difference in these cases:

- A version before 0.11.0 has compacted that term.
- A replaced replica finds corruption when it is loaded, and its repair takes the leader's gap.
- The term's first records are equal too. That takes a leader that was reverted with its memory, or else the same client
  and a hybrid clock that is ahead of the wall clock.

It verifies no chain, so a lost disk write can be taken for a diverged log, which is then kept.
"""

from rewind_cluster.entry import MEMBERSHIP, Entry
from rewind_cluster.protocol.peer_messages import EntriesAre
from rewind_node.partition.repair import entry_covering
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.storage.log.store import NodeStore

SINGLE_STEPS_MAX = 32


class LogComparison:
    """The comparison of one stored log. The entry at `index` is to be fetched next, and none is left at 0."""

    def __init__(self, store: NodeStore, partition: int, committed: int) -> None:
        self.index = committed
        self._store = store
        self._partition = partition
        self._steps = 0

    def differs(self, message: EntriesAre, theirs: Entry) -> bool:
        """Return whether an answer's first entry contradicts the log. If not, and it is the one at `index`, go back."""
        found = self._store.engine.cache.attempt((LogComparison, self._partition), self._compare, message, theirs)
        if found is WAITING:
            return False  # The disk reads it for the next answer.
        is_alike, earlier = found
        if is_alike and message.first == self.index:
            self.index = self._step_back(message) if earlier is None else earlier
        return not is_alike

    def _step_back(self, message: EntriesAre) -> int:
        """Return the next index to try, after an entry that could not be compared."""
        self._steps += 1
        if self._steps <= SINGLE_STEPS_MAX:
            return self.index - 1  # also inside the leader's gap, whose term an intact entry may contradict
        earlier = max(0, self.index - (1 << (self._steps - SINGLE_STEPS_MAX)))
        return min(earlier, message.gap_first - 1) if message.gap_first else earlier

    def _compare(self, message: EntriesAre, theirs: Entry) -> tuple[bool, int | None]:
        """Return whether both entries can be of one history, and the next index that can decide that, if known."""
        index = message.first
        ours = entry_covering(self._store, self._partition, index)
        if ours is None:
            following = entry_covering(self._store, self._partition, index + 1)
            if following is None or not theirs.index == index == following.first_index - 1:
                return True, None
            return following.previous_digest == theirs.digest, 0
        if ours.index == theirs.index:
            return ours.digest == theirs.digest or self._next_entry_follows(theirs), 0
        if MEMBERSHIP in (ours.kind, theirs.kind):  # The other entry is a gap, which never covers a membership.
            return False, 0
        gap_first = ours.first_index if ours.index > theirs.index else message.gap_first  # of the gap that ends later
        return ours.term == theirs.term, gap_first - 1 if 0 < gap_first <= index else None

    def _next_entry_follows(self, theirs: Entry) -> bool:
        """Return whether the next local entry names the leader's digest, as after a lost write of the one before it."""
        following = entry_covering(self._store, self._partition, theirs.index + 1)
        return following is not None and following.previous_digest == theirs.digest
